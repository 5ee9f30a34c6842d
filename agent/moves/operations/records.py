"""Stores the records of guided operations, and replicates them to the other voters.

Each node writes its own record for a hierarchy, and the nodes merge their tables by RPC. Another node can
only end a record. A run first publishes its record and then looks for others, so of two runs whose nodes
reach each other, at most one begins.

Invariants:
- An ended run never opens again, and no record hides an open record of another node.
- A run counts as running only while its node is reachable and its command holds the lock there.
- Nothing is sent, written or polled once all records have ended and every peer has them.
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, suppress
from pathlib import Path

from msgspec.structs import replace

from agent.api.reports.operation_record import OperationRecord, move_journal_path
from agent.comm.rpc import Method, PeerRpc, json_of
from agent.config.model import Config
from agent.core.ids import HierarchyId, NodeId
from agent.i18n import in_english
from agent.moves.operations.operation_lock import Holder, find_holders, hold_lock
from agent.runtime.record_file import DISK_TIMEOUT_S, RecordFile
from agent.runtime.view import ClusterView
from agent.storage.document_file import Emit
from agent.storage.stores import StoreKind
from agent.system.blocking import DiskRunner

FILE = "operations.json"  # In the state directory.
POLL_INTERVAL_S = 1.0
MAX_ENDED = 200  # An ended record is kept, so that a node that returns learns of the end.
EXCHANGE = Method("operations", json_of(list[OperationRecord]), json_of(list[OperationRecord]), 10.0)

StoredRecords = dict[HierarchyId, list[OperationRecord]]


class OperationRecords:
    """This node's copy of the records of all nodes."""

    def __init__(
        self,
        me: NodeId,
        cluster: ClusterView,
        get_config: Callable[[], Config],
        *,
        rpc: PeerRpc,
        state_dir: Path,
        runtime_dir: Path,
        emit: Emit | None = None,
    ) -> None:
        self.me = me
        self._cluster = cluster
        self._get_config = get_config
        self._rpc = rpc
        self._state_dir = state_dir
        self._runtime_dir = runtime_dir
        self._disk = DiskRunner(DISK_TIMEOUT_S)
        self._file = RecordFile(
            state_dir / FILE, StoredRecords, store=StoreKind.OPERATIONS, merge=self._merge_stored, emit=emit
        )
        self._file_lock = asyncio.Lock()
        self._records = dict[tuple[str, str], OperationRecord]()  # By hierarchy and node.
        self._informed = dict[NodeId, int]()  # The incarnation of each peer that has all records.
        self._changed = asyncio.Event()
        self.interrupted = asyncio.Event()  # Set when a command on this node has died. One reader clears it.
        # Set when a run on this node has been resumed or has ended. The same reader clears it.
        self.progressed = asyncio.Event()
        rpc.register(EXCHANGE, self._handle_exchange)

    async def load(self) -> None:
        """Read the stored records. A slow read continues after the timeout; see `describe_unread`."""
        await self._file.load()

    def describe_unread(self) -> str:
        """Return the reason why this node may lack records that it has stored, or ""."""
        if self._file.is_read:
            return ""
        return f"{self.me} is still reading {self._state_dir / FILE}, which may list an unfinished operation"

    def list_open(self, hierarchy: str | None = None) -> list[OperationRecord]:
        """Return the open records of all hierarchies, or of one."""
        return [
            record
            if record.node in {self.me, *self._cluster.alive_peers()}
            else replace(record, state="interrupted")
            for record in self._records.values()
            if record.is_open and hierarchy in {None, record.hierarchy}
        ]

    def is_abandoned(self, run: str) -> bool:
        """Return whether an operator or a later run has ended the run with this ID."""
        return any((record.id, record.state) == (run, "abandoned") for record in self._records.values())

    def find_own(self, hierarchy: str) -> OperationRecord | None:
        """Return the record of this node's last run for a hierarchy, even if it has ended."""
        return self._records.get((hierarchy, self.me))

    def lock(self, hierarchy: str) -> AbstractContextManager[None]:
        """Return a context that excludes this host's commands. Entering it may raise LockHeldError."""
        return hold_lock(self._runtime_dir, [hierarchy], Holder(id="agent", command="kagemusha"))

    def lacks_data(self, record: OperationRecord) -> bool:
        """Return whether this node's configuration lacks a directory that the operation is adding."""
        return any(tag not in self._get_config().resources for tag in record.awaited)

    def is_locked(self, hierarchy: str) -> bool:
        """Return whether a command on this host holds the lock of a hierarchy."""
        return bool(find_holders(self._runtime_dir, [hierarchy]))

    async def put(self, record: OperationRecord) -> str:
        """Begin, update or end a run on this node. Return the reason why it must not continue, or ""."""
        await self.load()
        if reason := self.describe_unread():
            return reason
        own = self.find_own(record.hierarchy)
        if own is None or own.id != record.id:
            return await self._begin(replace(record, node=self.me)) if record.state == "running" else ""
        if not own.is_open:
            return "the operation has been abandoned"
        self._merge(
            [replace(record, node=own.node, time=own.time, number=own.number, revision=own.revision + 1)]
        )
        return _describe_silence(await self.synchronize())

    async def abandon(self, records: Iterable[OperationRecord]) -> None:
        """End the records of any nodes."""
        if ended := [replace(record, state="abandoned") for record in records]:
            self._merge(ended)
            await self.synchronize()

    async def synchronize(self, timeout_s: float | None = None) -> list[NodeId]:
        """Exchange the records with all live peers, and return those that did not respond."""
        await self._detect_interruptions()
        return await self._exchange(self._cluster.alive_peers(), timeout_s)

    async def run(self) -> None:
        """Watch this node's commands, and inform the peers that have missed a change, until cancelled."""
        await self._file.wait_until_read()
        await self._save()  # Peers may have sent records during the read.
        while True:
            await self._changed.wait()
            await asyncio.sleep(POLL_INTERVAL_S)
            await self._detect_interruptions()
            incarnation_of = self._cluster.incarnation_of
            await self._exchange(
                [
                    peer
                    for peer in self._cluster.alive_peers()
                    if self._informed.get(peer) != incarnation_of(peer)
                ]
            )
            if not self.list_open() and {self.me, *self._informed} >= set(self._get_config().cluster.nodes):
                self._changed.clear()

    async def _begin(self, record: OperationRecord) -> str:
        def list_others() -> list[OperationRecord]:
            return [other for other in self.list_open(record.hierarchy) if other.id != record.id]

        def find_conflict() -> str:
            return next(
                (other.refusal for other in list_others() if not other.admits(record.kind, self.me)), ""
            )

        await self.synchronize()
        if conflict := find_conflict():
            return conflict
        resumes = any(other.node == self.me for other in list_others())
        if not resumes and (unsupported := self._cluster.describe_unsupported_peer()):
            return in_english(unsupported)
        number = 1 + max((other.number for other in self._records.values()), default=0)
        record = replace(record, number=number, time=time.time())
        self._merge([record])
        silent = await self.synchronize()
        # A resumption may have to end an outage, and the peers already have the record of its first run.
        if refusal := find_conflict() or ("" if resumes else _describe_silence(silent)):
            await self.put(replace(record, state="interrupted" if resumes else "failed"))
            return refusal
        await self.abandon(list_others())
        return ""

    async def _detect_interruptions(self) -> None:
        for record in self.list_open():
            if (record.node, record.state) != (self.me, "running"):
                continue
            if any(holder.id == record.id for holder in find_holders(self._runtime_dir, [record.hierarchy])):
                continue
            is_pinned = record.is_pinned
            if is_pinned and not (record.withheld or record.confined):
                with suppress(OSError):  # The record then stays pinned.
                    is_pinned = await self._disk.run(
                        move_journal_path(self._state_dir, record.hierarchy).exists
                    )
            state = "failed" if record.is_planning else "interrupted"
            self._merge([replace(record, state=state, is_pinned=is_pinned, revision=record.revision + 1)])
            self.interrupted.set()

    async def _exchange(self, peers: list[NodeId], timeout_s: float | None = None) -> list[NodeId]:
        await self._save()
        replies, failures = await self._rpc.call_all(
            peers, EXCHANGE, list(self._records.values()), timeout_s=timeout_s
        )
        for peer, records in replies.items():
            self._merge(records)
            if set(records) == set(self._records.values()):
                self._informed[peer] = self._cluster.incarnation_of(peer)
        await self._save()
        return [peer for peer in self._cluster.alive_peers() if peer in failures]

    async def _handle_exchange(self, records: list[OperationRecord]) -> list[OperationRecord]:
        self._merge(records)
        await self._detect_interruptions()
        await self._save()
        return list(self._records.values())

    def _merge_stored(self, stored: StoredRecords) -> None:
        self._merge(record for records in stored.values() for record in records)

    def _merge(self, records: Iterable[OperationRecord]) -> None:
        ordered = sorted([*self._records.values(), *records], key=_version)
        merged = {(record.hierarchy, record.node): record for record in ordered}
        ended = sorted((record.number, key) for key, record in merged.items() if not record.is_open)
        for _, key in ended[:-MAX_ENDED]:
            del merged[key]
        if merged != self._records:
            news = set(merged.values()).difference(self._records.values())
            if any(record.node == self.me and record.state != "interrupted" for record in news):
                self.progressed.set()
            self._records = merged
            self._informed.clear()
            self._changed.set()

    async def _save(self) -> None:
        await self.load()
        async with self._file_lock:
            stored = StoredRecords()
            for record in self._records.values():
                stored.setdefault(HierarchyId(record.hierarchy), []).append(record)
            await self._file.save(stored)


def _version(record: OperationRecord) -> tuple[int, str, bool, int, str]:
    return record.number, record.id, not record.is_open, record.revision, record.state


def _describe_silence(peers: list[NodeId]) -> str:
    return f"{', '.join(peers)} did not confirm the record of the operation" if peers else ""
