"""Reports a `kage protect` or `kage unprotect` that has left its journal on this node and no longer runs.

Such a command may have stopped units that the cluster does not manage, so no resource shows the outage.

`kage unprotect` takes bare mount points away. If it dies before its commit, this service creates them again,
so that the cluster can start the hierarchy. It also moves a hierarchy back that has failed over while a
directory was being added, because its units can start only here.

Invariants:
- A journal is deleted only if an operator has abandoned the addition of a directory before its downtime.
"""

import asyncio
import shlex
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from agent.api.reports.operation_record import ADD_DIRECTORY, OperationRecord, move_journal_path
from agent.config.records import RECEIPTS
from agent.core.effects import Kind
from agent.core.ids import HierarchyId
from agent.core.messages import BringInService
from agent.core.text.phrases import message
from agent.guided.hosts import removal
from agent.moves.operations.gate import RECHECK_TIMEOUT_S
from agent.moves.operations.operation_lock import LockHeldError
from agent.moves.operations.records import OperationRecords
from agent.runtime.context import ServiceContext
from agent.storage.documents import read_document
from agent.storage.stores import StoreKind
from agent.system.blocking import DiskRunner
from agent.system.files import file_labels, user_paths

INTERVAL_S = 10.0  # A journal must be found twice in a row, because systemd repeats a command that is killed.
IDLE_INTERVAL_S = 30.0  # Applies while there is no journal, because each check starts a thread.
DISK_TIMEOUT_S = 5.0
# One of these entries marks the retired data directory of a standalone database.
RETIRED_ENTRIES = ("global/pg_control.moved", "mysql.moved", "mysql.ibd.moved")


class _Unit(msgspec.Struct, frozen=True):
    tag: str


class _Application(msgspec.Struct, frozen=True):
    units: tuple[_Unit, ...] = ()  # This is empty if the command only adds directories.


class _Journal(msgspec.Struct, frozen=True):
    """The part of the journal of `kage protect` that says whether and how to resume it."""

    command: str
    application: _Application = _Application()
    is_copied: bool = False
    is_sealed: bool = False


class _Server(msgspec.Struct, frozen=True):
    """The part of the record of a standalone database that locates its original."""

    unit: str
    data: str


class _Receipt(msgspec.Struct, frozen=True):
    id: str


class _Directory(msgspec.Struct, frozen=True):
    target: str


class _Handover(msgspec.Struct, frozen=True):
    """The part of the journal of `kage unprotect` that identifies the attempt."""

    receipt: _Receipt
    term: int = 0
    directories: tuple[_Directory, ...] = ()


class UnfinishedCommands:
    """Keeps a condition for each hierarchy whose command must be repeated on this node."""

    def __init__(self, context: ServiceContext, records: OperationRecords) -> None:
        self._records = records
        self._context, self._disk = context, DiskRunner(DISK_TIMEOUT_S)
        self._found = dict[str, str]()
        self._recalled = dict[str, str]()  # The ID of the run for which each hierarchy was moved back.

    async def run(self) -> None:
        """Check the journals until cancelled."""
        while True:
            with suppress(OSError):  # The conditions stay as they are. The store check reports the disk.
                await self.check()
            for record in self._records.list_open():
                await self._recall(record)
            await self._await_change()

    async def _await_change(self) -> None:
        """Wait for the next periodic check, or for a record that changes the result."""
        event = self._records.progressed if self._found else self._records.interrupted
        with suppress(TimeoutError):
            async with asyncio.timeout(INTERVAL_S if self._found else IDLE_INTERVAL_S):
                await event.wait()
        self._records.progressed.clear()
        self._records.interrupted.clear()

    async def check(self) -> None:
        """Read the journals once, and update the conditions. Raise OSError if the disk fails."""
        context, config = self._context, self._context.config
        configured = {spec.name for spec in context.config.cluster.hierarchies}
        found, handovers = await self._disk.run(lambda: _read_journals(context.state_dir, config.resources))
        # The record of a standalone database outlasts its move, which ends when the database is a resource.
        if only_storage := [
            spec.name
            for spec in config.cluster.hierarchies
            if {config.resources[resource.tag].kit for resource in spec.resources} == {"mirror", "filesystem"}
        ]:
            found = await self._disk.run(lambda: _read_retirements(context.state_dir, only_storage)) | found
        found = {name: command for name, command in found.items() if not self._records.is_locked(name)}
        handovers = {name: item for name, item in handovers.items() if not self._records.is_locked(name)}
        for name in list(found):
            if await self._discard_journal(name):
                del found[name]
        for name, handover in handovers.items():
            if name in configured and handover.directories:
                with suppress(OSError):  # `kage ready` reports a missing mount point.
                    await self._disk.run(partial(_create_mount_points, handover))
            if self._is_unfinished(HierarchyId(name), handover):
                found[name] = shlex.join(["kage", "unprotect", name])
        for name in self._found.keys() - found.keys():
            text = message("command-resumed", name=name, node=context.me)
            context.conditions.clear(Kind.COMMAND_UNFINISHED, name, text)
        for name in found.keys() & self._found.keys():
            text = message("command-unfinished", name=name, node=context.me, command=found[name])
            hierarchy = HierarchyId(name) if name in configured else None
            context.conditions.set(Kind.COMMAND_UNFINISHED, name, text, hierarchy=hierarchy)
        self._found = found

    async def _recall(self, record: OperationRecord) -> None:
        """Request the hierarchy of an interrupted run once, if its owner may not start the units."""
        context = self._context
        name = HierarchyId(record.hierarchy)
        if (record.node, record.state) != (context.me, "interrupted") or not record.is_confining:
            return
        if self._recalled.get(name) == record.id or context.cluster.hierarchy_maintenance(name):
            return
        owner = context.cluster.owner_of(name)
        if owner not in context.cluster.alive_peers():
            return
        silent = await self._records.synchronize(
            RECHECK_TIMEOUT_S
        )  # The run may have been abandoned elsewhere.
        if not silent and record in self._records.list_open(name):
            response = await context.submit(BringInService(hierarchy=name, node=context.me))
            if response.accepted:
                self._recalled[name] = record.id

    async def _discard_journal(self, name: str) -> bool:
        """Delete the journal of an abandoned run that has nothing to undo, and return whether it is gone."""
        record = self._records.find_own(name)
        if record is None or (record.kind, record.state) != (ADD_DIRECTORY, "abandoned") or record.withheld:
            return False
        path = move_journal_path(self._context.state_dir, name)

        def is_live_copy() -> bool:
            journal = read_document(StoreKind.PROTECT_JOURNAL, path, _Journal).content
            return journal is not None and not (
                journal.is_copied or journal.is_sealed or journal.application.units
            )

        def discard() -> bool:
            if is_live_copy():  # Locking for a journal that stays could make its repetition fail.
                with self._records.lock(name):
                    if is_live_copy():
                        path.unlink()
            return not path.exists()

        with suppress(LockHeldError, OSError, msgspec.DecodeError):  # The condition then reports the journal.
            return await self._disk.run(discard)
        return False

    def _is_unfinished(self, name: HierarchyId, handover: _Handover) -> bool:
        """Return whether a handover is that of the latest attempt. An abandoned one leaves its file."""
        config, cluster = self._context.config, self._context.cluster
        if (register := cluster.register(name)) is not None:  # The attempt has not reached its commit.
            return register.held and register.term == handover.term
        receipt = config.records.get(f"{RECEIPTS}.{name}")
        return isinstance(receipt, Mapping) and receipt["id"] == handover.receipt.id


def _read_journals(state_dir: Path, tags: Container[str]) -> tuple[dict[str, str], dict[str, _Handover]]:
    """Return the abandoned commands of `protect` and handovers of `unprotect`, by hierarchy."""
    commands, handovers, pattern = dict[str, str](), dict[str, _Handover](), move_journal_path(state_dir, "*")
    for path in pattern.parent.glob(pattern.name):
        try:
            journal = read_document(StoreKind.PROTECT_JOURNAL, path, _Journal).content
            # The commit adds the units.
            if journal is not None and not any(unit.tag in tags for unit in journal.application.units):
                commands[path.stem] = journal.command
        except msgspec.DecodeError:
            commands[path.stem] = "kage protect …"  # The command explains how to repair its journal.
    for path in (state_dir / removal.DIRECTORY).glob("*.json"):
        with suppress(msgspec.DecodeError):
            if (handover := read_document(StoreKind.HANDOVER, path, _Handover).content) is not None:
                handovers[path.stem] = handover
    return commands, handovers


def _create_mount_points(handover: _Handover) -> None:
    for point in (Path(directory.target) for directory in handover.directories):
        # The mount reports a user's link in the path.
        with (
            suppress(FileExistsError, FileNotFoundError, PermissionError),
            user_paths.pin_parent(point) as new,
        ):
            new.mkdir(mode=0o755)
            file_labels.label_new(new, point)


def _read_retirements(state_dir: Path, names: Iterable[str]) -> dict[str, str]:
    """Return a command for each hierarchy whose standalone database can no longer start from its original."""
    commands = dict[str, str]()
    for name in names:
        if (path := removal.move_record_path(state_dir, name)).exists():
            with suppress(msgspec.DecodeError):
                server = read_document(StoreKind.MOVED_DATABASE, path, _Server).content
                if server and any(Path(server.data, entry).exists() for entry in RETIRED_ENTRIES):
                    commands[name] = f"kage protect {shlex.quote(server.unit)} …"
    return commands
