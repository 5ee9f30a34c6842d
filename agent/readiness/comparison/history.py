"""Records the versions of a hierarchy's compared files, and reconciles them between a standby and the owner.

The files are read when a comparison finds something new, and after a change of the owner, but never polled.
The status change time of a file shows whether it was changed while this node was the owner.

Invariants:
- The digests are stored for root alone, and leave this module only in the encrypted peer RPC.
- A missing, damaged or unwritable history never prevents a check or a start.
"""

import asyncio
import errno
import logging
import math
import time
from collections.abc import Callable, Collection, Hashable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from agent.api.requests.files import Change
from agent.comm import list_digests
from agent.comm.rpc import Method, PeerRpc, compressed, json_of
from agent.core.ids import HierarchyId, NodeId
from agent.core.node import Node
from agent.readiness.comparison.file_cache import FileCache
from agent.readiness.comparison.file_facts import Detail, FileKind, read_facts
from agent.readiness.comparison.file_rules import version_digest
from agent.readiness.comparison.scope import MAX_FILES, SCAN_TIMEOUT_S, Scope, is_distributed
from agent.readiness.comparison.versions import MISSING, Side, Version, advance, agree, find_change
from agent.storage.documents import Document, read_document
from agent.storage.stores import StoreKind
from agent.system.blocking import DiskRunner
from agent.system.files.atomic_file import replace_file

DIRECTORY = "file-history"  # in the state directory
MAX_RECORDS = 2 * MAX_FILES
PATHS_PER_REQUEST = 4_000
TAKEOVER_DELAY_S = 3.0  # The history of a new owner is written after the start has had the disk to itself.
_MAX_MESSAGE_BYTES = 8 << 20

_log = logging.getLogger(__name__)


class History(msgspec.Struct, frozen=True):
    """The stored versions of one hierarchy's files, and the latest period in which this node owned it."""

    owned_from: float = 0.0
    owned_until: float | None = 0.0  # None if the node was the owner when the files were last read
    files: dict[str, Version] = {}
    edits: dict[str, str] = {}  # the digests of the files that were changed while the node was a standby


class Sides(msgspec.Struct, frozen=True, omit_defaults=True):
    """The files of a hierarchy on one node, by path."""

    hierarchy: HierarchyId
    files: dict[str, Side] = {}
    error: str = ""


class DifferingBuckets(msgspec.Struct, frozen=True, omit_defaults=True):
    """The parts of a standby's list in which the owner has other files or records."""

    numbers: list[int] = []
    error: str = ""


class Verdict(NamedTuple):
    """The cause of a file's difference, with both states on which it is based."""

    change: Change
    owner: Side
    standby: Side


_SIDES = compressed(json_of(Sides), _MAX_MESSAGE_BYTES, is_bulky=True)
EXCHANGE = Method("file-versions", _SIDES, _SIDES, SCAN_TIMEOUT_S + 5.0)
# The request is the hierarchy, and the digests of the standby's files with their records.
FIND_DIFFERING = Method(
    "file-digests", json_of(tuple[HierarchyId, list[str]]), json_of(DifferingBuckets), EXCHANGE.timeout_s
)


class FileHistory:
    """The owner's and the standby's parts in finding which of them has changed a file."""

    def __init__(self, node: Node, rpc: PeerRpc, scope_of: Callable[[str], Scope], state_dir: Path) -> None:
        self._node = node
        self._rpc = rpc
        self._scope_of = scope_of
        self._directory = state_dir / DIRECTORY
        self._disk = DiskRunner(SCAN_TIMEOUT_S)
        self._lock = asyncio.Lock()
        self._histories: dict[HierarchyId, History] | None = None
        self._unreadable = set[HierarchyId]()  # those whose file could be neither read nor set aside
        # Each role is whether this node is the owner, and since when.
        self._roles = dict[HierarchyId, tuple[bool, float]]()
        # The start of each period of ownership that has ended since the files were last read.
        self._unread_periods = dict[HierarchyId, float]()
        self._roles_changed = asyncio.Event()
        self._agreed = dict[tuple[HierarchyId, str], int]()  # the hash of each caller's latest equal states
        rpc.register(EXCHANGE, self._handle_exchange)
        rpc.register(FIND_DIFFERING, self._handle_digests)

    def note_roles(self) -> None:
        """Record the time of each change of ownership. The last owner of a stopped hierarchy remains it."""
        context = self._node.context
        previous = self._roles
        self._roles = {}
        for name in context.machines:
            register = context.authority.register(name)
            is_owner = (register.owner or register.previous) == context.state.me
            role = previous.get(name)
            self._roles[name] = role if role and role[0] == is_owner else (is_owner, time.time())
            if role and role[0] and not is_owner:
                self._unread_periods[name] = role[1]
        if self._roles != previous:
            self._roles_changed.set()

    async def run(self) -> None:
        """Read the files after each change of ownership, and delete obsolete histories, until cancelled."""
        self.note_roles()
        while True:
            await self._roles_changed.wait()
            await asyncio.sleep(TAKEOVER_DELAY_S)
            self._roles_changed.clear()
            try:
                await self._close_periods()
            except OSError as error:
                _log.warning("Cannot update the history of the compared files: %s", error)

    async def _close_periods(self) -> None:
        async with self._lock:
            histories = await self._load()
            for name, history in list(histories.items()):
                if name not in self._roles:
                    await self._disk.run(partial(self._path(name).unlink, missing_ok=True))
                    del histories[name]
                    self._unread_periods.pop(name, None)
                    self._agreed = {key: value for key, value in self._agreed.items() if key[0] != name}
                elif self._roles[name][0] != (history.owned_until is None) or name in self._unread_periods:
                    await self._scan(name, ())

    async def compare(
        self, owner: NodeId, name: HierarchyId, paths: Collection[str], *, is_complete: bool = True
    ) -> dict[str, Verdict]:
        """Record the files on which this standby agrees with the owner, and return the others' verdicts.

        With `is_complete`, the files of earlier comparisons are included, as both nodes may have deleted one.
        Raise OSError or PeerUnavailableError on failure.
        """
        async with self._lock:
            known = (await self._load()).get(name, History()).files if is_complete else {}
            wanted = await self._disk.run(partial(_select_recorded, paths, known))
            if not wanted:
                return {}
            ours = await self._scan(name, wanted)
        # The lock is free meanwhile, because the peer may be comparing a hierarchy that this node owns.
        unsettled = await self._select_unsettled(owner, name, ours)
        verdicts = dict[str, Verdict]()
        for start in range(0, len(unsettled), PATHS_PER_REQUEST):
            page = {path: ours[path] for path in unsettled[start : start + PATHS_PER_REQUEST]}
            verdicts |= await self._exchange(owner, name, page)
        return verdicts

    async def _select_unsettled(self, owner: NodeId, name: HierarchyId, ours: dict[str, Side]) -> list[str]:
        """Return the paths of `ours`, but of a long list only those whose exchange could have a result."""
        if len(ours) <= PATHS_PER_REQUEST:
            return list(ours)
        buckets = await self._disk.run(partial(list_digests.digest_buckets, ours))
        reply = await self._rpc.call(owner, FIND_DIFFERING, (name, buckets))
        if reply.error:
            raise OSError(f"{owner}: {reply.error}")

        def select() -> list[str]:
            differing = list_digests.select_buckets(ours, reply.numbers, len(buckets))
            return [
                path
                for path, side in ours.items()
                if path in differing or side.is_edited or not side.version.is_agreed
            ]

        return await self._disk.run(select)

    async def _exchange(self, owner: NodeId, name: HierarchyId, ours: dict[str, Side]) -> dict[str, Verdict]:
        reply = await self._rpc.call(owner, EXCHANGE, Sides(name, ours))
        if reply.error:
            raise OSError(f"{owner}: {reply.error}")
        theirs = {path: side for path, side in reply.files.items() if path in ours}
        await self.adopt(name, _find_agreements(owner, theirs, ours), based_on=ours)
        return {
            path: Verdict(find_change(side, ours[path]), side, ours[path])
            for path, side in theirs.items()
            if side.digest != ours[path].digest
        }

    async def compare_if_new(
        self, owner: NodeId, name: HierarchyId, paths: Collection[str], *, caller: str, states: Hashable
    ) -> dict[str, Verdict]:
        """Call `compare`, unless the caller has found the same `states` on both nodes now and the last time.

        `states` is None if the caller has found a difference.
        """
        peer = self._node.state.peers.get(owner)
        key = hash((owner, peer and peer.incarnation, states))
        if states is not None and self._agreed.get((name, caller)) == key:
            return {}
        self._agreed.pop((name, caller), None)
        verdicts = await self.compare(owner, name, paths)
        self._agreed[name, caller] = key
        return verdicts

    async def adopt(
        self, name: HierarchyId, versions: Mapping[str, Version], based_on: Mapping[str, Side] | None = None
    ) -> None:
        """Record `versions`, except those whose record has changed since `based_on`. May raise OSError."""
        async with self._lock:
            history = (await self._load()).get(name, History())
            current = {
                path: version
                for path, version in versions.items()
                if based_on is None or history.files.get(path) == based_on[path].version
            }
            edits = {path: digest for path, digest in history.edits.items() if path not in current}
            await self._store(name, replace(history, files=history.files | current, edits=edits))

    async def versions(self, name: HierarchyId) -> Mapping[str, Version]:
        """Return the recorded versions of a hierarchy's files, including deleted ones. May raise OSError."""
        async with self._lock:
            return (await self._load()).get(name, History()).files

    async def list_agreed(self, name: HierarchyId) -> set[str]:
        """Return the files that have been the same on two nodes, or none if the history is unreadable."""
        try:
            return {path for path, version in (await self.versions(name)).items() if version.is_agreed}
        except OSError:
            return set()

    def _owns(self, name: HierarchyId) -> bool:
        context = self._node.context
        return name in context.machines and context.authority.register(name).owner == context.state.me

    async def _handle_digests(self, request: tuple[HierarchyId, list[str]]) -> DifferingBuckets:
        name, theirs = request
        if not self._owns(name):
            return DifferingBuckets(error=f"this node does not own {name}")
        try:
            async with self._lock:
                ours = await self._scan(name, (await self._load()).get(name, History()).files)
            return DifferingBuckets(await self._disk.run(partial(list_digests.find_differing, ours, theirs)))
        except OSError as error:
            return DifferingBuckets(error=f"cannot read the compared files: {error.strerror}")

    async def _handle_exchange(self, request: Sides) -> Sides:
        name = request.hierarchy
        context = self._node.context
        if not self._owns(name):
            return Sides(name, error=f"this node does not own {name}")
        try:
            async with self._lock:
                ours = await self._scan(name, request.files)
            await self.adopt(name, _find_agreements(context.state.me, ours, request.files), based_on=ours)
        except OSError as error:
            return Sides(name, error=f"cannot read the compared files: {error.strerror}")
        return Sides(name, ours)

    async def _scan(self, name: HierarchyId, paths: Collection[str]) -> dict[str, Side]:
        """Read `paths`, record this node's changes as the owner, and return them. The caller has the lock."""
        stored = (await self._load()).get(name)
        self.note_roles()
        if name not in self._roles:
            return {}
        is_owner, since = self._roles[name]
        unread_from = self._unread_periods.pop(name, None)
        history = stored or (History(time.time(), None) if is_owner else History())
        was_owner = history.owned_until is None
        if is_owner and not was_owner:
            history = replace(history, owned_from=since, owned_until=None)
        elif was_owner and not is_owner:
            history = replace(history, owned_until=since)
        elif unread_from is not None and not is_owner:  # The service has come and gone between two readings.
            history = replace(history, owned_from=unread_from, owned_until=since)
        # A later change of a file would hide when an earlier one was made, so a new role reads them all.
        has_changed_role = is_owner != was_owner or unread_from is not None
        wanted = {*paths, *(history.files if has_changed_role else ())}
        scope = self._scope_of(name)
        me = self._node.state.me
        updated, sides = await self._disk.run(
            lambda: _record_readings(history, read_files(wanted, scope), paths, me, was_owner=was_owner)
        )
        await self._store(name, updated)
        return sides

    async def _load(self) -> dict[HierarchyId, History]:
        if self._histories is None:
            documents = await self._disk.run(lambda: _read_histories(self._directory))
            self._unreadable = {name for name, found in documents.items() if not found.is_replaceable}
            self._histories = {
                name: found.content for name, found in documents.items() if found.content is not None
            }
        return self._histories

    async def _store(self, name: HierarchyId, history: History) -> None:
        histories = await self._load()
        if histories.get(name) != history:
            histories[name] = history
            if name in self._unreadable:
                return
            try:
                await self._disk.run(lambda: replace_file(self._path(name), msgspec.json.encode(history)))
            except OSError as error:
                _log.warning("Cannot write %s for the agent's next run: %s", self._path(name), error.strerror)

    def _path(self, name: HierarchyId) -> Path:
        return self._directory / f"{name}.json"


class Reading(NamedTuple):
    """The current state of a file."""

    digest: str  # It starts with the settings that may differ, if there are any, and a colon.
    changed_at: float  # the status change time of the file, or of its directory if it is missing


def _select_recorded(paths: Collection[str], known: Collection[str]) -> list[str]:
    """Return `paths`, and as many of the `known` ones as the history has room for. May raise OSError."""
    if len(set(paths)) > MAX_RECORDS:  # `follow` would copy only a part of the changes.
        raise OSError(errno.E2BIG, f"the application needs more than {MAX_RECORDS} files")
    return [path for path in dict.fromkeys((*paths, *known)) if not is_distributed(path)][:MAX_RECORDS]


def _record_readings(
    history: History, readings: Mapping[str, Reading], asked: Collection[str], me: str, *, was_owner: bool
) -> tuple[History, dict[str, Side]]:
    """Return the history after `readings`, and the states of the `asked` files."""
    files = history.files | {
        path: _update(history, path, reading, me, was_owner=was_owner) for path, reading in readings.items()
    }
    sides = {path: Side(readings[path].digest, files[path]) for path in asked if path in readings}
    if len(files) > MAX_RECORDS:
        kept = sorted(files, key=lambda path: (path not in sides, files[path].digest == MISSING))
        files = {path: files[path] for path in kept[:MAX_RECORDS]}
    seen = history.edits | {path: reading.digest for path, reading in readings.items()}
    edits = {path: digest for path, digest in seen.items() if path in files and digest != files[path].digest}
    return replace(history, files=files, edits=edits), sides


def _update(history: History, path: str, reading: Reading, me: str, *, was_owner: bool) -> Version:
    """Return the record of a file after a reading. `was_owner` is this node's role at the previous one."""
    digest, changed_at = reading
    version = history.files.get(path)
    is_early_enough = changed_at <= (math.inf if history.owned_until is None else history.owned_until)
    is_in_period = history.owned_from <= changed_at and is_early_enough
    if version is None:
        is_new = is_in_period and digest != MISSING
        return advance(Version(), digest, me, changed_at) if is_new else Version(digest)
    if digest == version.digest:
        return version
    if digest and version.digest and digest.rpartition(":")[0] != version.digest.rpartition(":")[0]:
        return replace(version, digest=digest)  # `may_differ` has changed, so the digests are not comparable.
    if digest != history.edits.get(path) and (is_in_period or (was_owner and is_early_enough)):
        return advance(version, digest, me, changed_at)
    return version


def _find_agreements(owner: str, theirs: Mapping[str, Side], ours: Mapping[str, Side]) -> dict[str, Version]:
    return {
        path: agree(owner, side, ours[path])
        for path, side in theirs.items()
        if side.digest == ours[path].digest
    }


def _read_histories(directory: Path) -> dict[HierarchyId, Document[History]]:
    return {
        HierarchyId(path.stem): read_document(StoreKind.FILE_HISTORY, path, History)
        for path in list(directory.glob("[!.]*.json"))
    }


def read_files(paths: Collection[str], scope: Scope) -> dict[str, Reading]:
    """Return the state of each path that can be read. This blocks."""
    readings = dict[str, Reading]()
    for path in paths:
        with suppress(OSError):  # The comparison reports an unreadable file.
            readings[path] = _READINGS.get(path, scope)
    return readings


def _read_file(path: str, scope: Scope) -> Reading:
    facts = read_facts(path, scope, [Detail.OWNED_DIGEST])
    if facts.kind is FileKind.MISSING:
        return Reading(
            MISSING, next(parent for parent in Path(path).parents if parent.exists()).stat().st_ctime
        )
    return Reading(version_digest(facts), facts.changed_at)


_READINGS = FileCache(_read_file)
