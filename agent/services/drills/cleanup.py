"""Undoes a drill whose client has gone: clears the injected failure and switches hierarchies back.

Before a fault is injected, the owner of each affected hierarchy stores an undo record on its disk. Only that
node can need a cleanup, because the failure is recorded there and the hierarchy returns there. The cleanup
therefore survives the loss of the client and of the node that started the drill, and a restart or reboot of
the former owner. A client that is still running undoes the drill sooner, which completes the record too.

Invariants:
- Every record expires, so a drill never causes a switchover long afterwards.
- A hierarchy that is in maintenance or was taken out of service is not switched back.
- Only a failure that the drill injected is cleared.
"""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from agent.comm.rpc import Method, PeerUnavailableError, json_of
from agent.core.effects import Kind, Severity
from agent.core.enums import Phase
from agent.core.ids import NEVER, HierarchyId, Instant, NodeId, Tag
from agent.core.messages import BringInService, Recover
from agent.core.text.phrases import Text, message
from agent.moves.move_checks import MoveCause
from agent.moves.move_targets import RETRY_INTERVAL_S
from agent.moves.planned_moves import PlannedMove, PlannedMoves
from agent.runtime.context import ServiceContext
from agent.runtime.result import REJECTION, Rejection
from agent.storage.document_file import DocumentFile
from agent.storage.stores import StoreKind

UNDO_FILE = "drill-undo.json"  # Relative to the state directory.
POLL_INTERVAL_S, DISK_TIMEOUT_S, RPC_TIMEOUT_S = 0.25, 2.0, 3.0

_log = logging.getLogger(__name__)


class Undo(msgspec.Struct, frozen=True, kw_only=True):
    """The steps that undo a drill for one hierarchy, and their time limits in seconds."""

    hierarchy: HierarchyId
    term: int  # The hierarchy's term before the drill.
    back: bool = False  # Whether the hierarchy returns to this node.
    failed: Tag | None = None  # The resource into which the drill injects a failure.
    reason: str = ""  # The reason that the injected failure reports.
    user: str = ""
    start_s: float  # A hierarchy that is undisturbed after this time was never reached by the drill.
    hold_s: float  # The client may measure for this long after the takeover.
    expiry_s: float
    time: float = 0.0  # When the owner stored the record, by its own wall clock.


class _UndoRequest(msgspec.Struct, frozen=True):
    """The RPC request to store undo records, or to discard them because the drill did not start."""

    records: list[Undo]
    discard: bool = False


UNDO = Method("drill-undo", json_of(_UndoRequest), REJECTION, RPC_TIMEOUT_S)


@dataclass
class _Pending:
    undo: Undo
    started_s: float  # On the monotonic clock, so that a step of the wall clock changes no limit.
    moved_s: float | None = None  # Since when the hierarchy has been running on another node.
    retry_s: float = 0.0


class DrillCleanup:
    """Sends undo records to the owners that a drill affects, and executes this node's own records."""

    def __init__(
        self,
        context: ServiceContext,
        fail_resource: Callable[[Tag, Instant, str], None],
        *,
        moves: PlannedMoves,
        awaits_client_path: Callable[[HierarchyId], bool],
    ) -> None:
        self._context, self._fail_resource = context, fail_resource
        self._moves = moves
        # Returns whether a client path of a hierarchy that has worked before still lacks a result.
        self._awaits_client_path = awaits_client_path
        self._pending = dict[HierarchyId, _Pending]()
        self._superseded = set[HierarchyId]()  # The hierarchies whose stored record a request has replaced.
        self._file = DocumentFile(
            StoreKind.DRILL_UNDO,
            context.state_dir / UNDO_FILE,
            list[Undo],
            merge=self._resume,
            snapshot=lambda: [pending.undo for pending in self._pending.values()],
            timeout_s=DISK_TIMEOUT_S,
            emit=context.emit,
        )
        self._changed = asyncio.Event()
        context.rpc.register(UNDO, self._handle_request)

    async def send(self, owner: NodeId, records: list[Undo], *, discard: bool = False) -> Rejection | None:
        """Make `owner` store or discard undo records."""
        context, request = self._context, _UndoRequest(records, discard)
        if owner == context.me:
            return await self._handle_request(request)
        if owner not in context.peers:
            return None
        try:
            return await context.rpc.call(owner, UNDO, request)
        except PeerUnavailableError as error:
            return Rejection(message("drill-node-unavailable", node=owner, why=str(error)))

    async def run(self) -> None:
        """Load the stored records, and execute each record until it is complete or expires."""
        await self._file.load()
        while True:
            if not self._pending:
                self._changed.clear()
                await self._changed.wait()
            await asyncio.sleep(POLL_INTERVAL_S)
            for name, pending in list(self._pending.items()):
                if await self._advance(pending) and self._pending.get(name) is pending:
                    del self._pending[name]
                    await self._save()

    async def _handle_request(self, request: _UndoRequest) -> Rejection | None:
        clock = self._context.clock
        time = clock.time()
        for undo in request.records:
            self._pending.pop(undo.hierarchy, None)
            self._superseded.add(undo.hierarchy)
            if not request.discard:
                stamped = msgspec.structs.replace(undo, time=time)
                self._pending[undo.hierarchy] = _Pending(stamped, clock.monotonic())
        self._changed.set()
        return await self._save()

    async def _advance(self, pending: _Pending) -> bool:
        """Take the next step of one record, and return whether the record is finished."""
        context, undo = self._context, pending.undo
        cluster, name, now = context.cluster, undo.hierarchy, context.clock.monotonic()
        if (register := cluster.register(name)) is None:
            return True
        if register.held or cluster.hierarchy_maintenance(name) or cluster.node_maintenance(context.me):
            return await self._abandon(undo, message("drill-undo-overridden"))
        is_running = register.owner is not None and cluster.phase_on(register.owner, name) is Phase.RUNNING
        is_home = is_running and register.owner == context.me and not self._has_injected_failure(undo)
        if is_home and (register.term > undo.term or now - pending.started_s >= undo.start_s):
            return True
        if now - pending.started_s >= undo.expiry_s:
            return await self._abandon(undo, message("drill-undo-expired"))
        # An earlier switchback would end the trial before a failure of the address is confirmed.
        has_moved = is_running and register.owner != context.me and not self._awaits_client_path(name)
        pending.moved_s = (now if pending.moved_s is None else pending.moved_s) if has_moved else None
        # The client measures all hierarchies of a drill before it undoes any.
        if any(
            other.moved_s is None or now - other.moved_s < other.undo.hold_s for other in self._of_drill(undo)
        ):
            return False
        await self._clear_failure(undo)
        return not undo.back or await self._switch_back(pending)

    def _of_drill(self, undo: Undo) -> list[_Pending]:
        """Return the records that were stored together with `undo`."""
        return [pending for pending in self._pending.values() if pending.undo.time == undo.time]

    async def _switch_back(self, pending: _Pending) -> bool:
        """Request the hierarchy for this node once it is eligible. Return whether that was accepted."""
        context, undo, now = self._context, pending.undo, self._context.clock.monotonic()
        if now < pending.retry_s or not context.cluster.is_eligible(
            undo.hierarchy, context.clock.boottime_ms()
        ):
            return False
        pending.retry_s = now + context.config.cluster.runs_ms / 1_000
        move = PlannedMove(hierarchy=undo.hierarchy, target=context.me)
        if (await self._moves.check(MoveCause.DRILL_UNDO, move)).failed:
            pending.retry_s = now + RETRY_INTERVAL_S
            return False
        answer = await context.submit(BringInService(hierarchy=undo.hierarchy, node=context.me), undo.user)
        if answer.accepted:
            text = message("drill-undone", hierarchy=undo.hierarchy, node=context.me)
            context.emit(Kind.DRILL, Severity.INFO, text)
        return answer.accepted

    async def _abandon(self, undo: Undo, why: Text) -> bool:
        """End the injected failure, report a switchback that does not happen, and return True."""
        context = self._context
        await self._clear_failure(undo)
        if undo.back and context.cluster.owner_of(undo.hierarchy) != context.me:
            text = message("drill-not-undone", hierarchy=undo.hierarchy, node=context.me, why=why)
            context.emit(Kind.DRILL, Severity.WARNING, text)
        return True

    def _has_injected_failure(self, undo: Undo) -> bool:
        failures = self._context.cluster.failure_reasons(undo.hierarchy)
        return undo.failed is not None and any(undo.reason in why for why in failures)

    async def _clear_failure(self, undo: Undo) -> None:
        if undo.failed is None:
            return
        self._fail_resource(undo.failed, NEVER, "")  # This replaces the injected fault with an expired one.
        if self._has_injected_failure(undo):
            await self._context.submit(
                Recover(hierarchy=undo.hierarchy, tag=undo.failed, here_only=True), undo.user
            )

    def _resume(self, stored: list[Undo]) -> None:
        """Resume the records of the agent's previous run."""
        clock = self._context.clock
        for undo in stored:
            if undo.hierarchy not in self._superseded:
                age_s = max(0.0, clock.time() - undo.time)
                self._pending[undo.hierarchy] = _Pending(undo, clock.monotonic() - age_s)
        self._changed.set()

    async def _save(self) -> Rejection | None:
        try:
            await self._file.save()
        except OSError as error:
            _log.warning("cannot write %s: %s", self._file.path, error.strerror)
            return Rejection(message("drill-undo-unsaved", node=self._context.me, why=str(error.strerror)))
        return None
