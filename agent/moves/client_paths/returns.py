"""Returns a hierarchy to its former owner if the clients lose it after a planned move to this node.

Invariants:
- A hierarchy never returns to a node on which a probe was failing before the move.
- A failed probe causes a return if it has reached this node before, from the same node. It also does if
  the address answered before the move, and has answered no remote client since.
- A move that the operator has forced causes no return.
- The return is an ordinary switchover to a node that is ready, because clients may have written here.
  Differing settings in /etc do not count, because they may have caused the failure. Differing code does,
  because the new owner may have migrated the data.
- There is one decision for each move, during its trial. A return is never reversed, because its origin has
  failed a trial and is therefore not ready.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field

from agent.comm.rpc import Method, PeerUnavailableError, json_of
from agent.core.effects import Kind, Severity
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import BringInService
from agent.core.node import Node
from agent.core.policy.moves.reachability import allows_switchback
from agent.core.text.phrases import Text, message
from agent.moves.client_paths.verified import PathKey
from agent.moves.move_checks import MoveCause
from agent.moves.planned_moves import PlannedMove, PlannedMoves
from agent.readiness.service_records import Probe, ServiceRecords
from agent.runtime.context import ServiceContext
from agent.system.blocking import BlockingRunner
from recovery_kits.linux.answer_watch import AnswerWatch

POLL_INTERVAL_S = 1.0
CLOSE_TIMEOUT_S = 10.0

# Returns the reason why a standby of a hierarchy is not known to be ready, or "".
ReadinessCheck = Callable[[HierarchyId, NodeId], Awaitable[str]]
# The request is the name of a hierarchy whose move to the receiver was forced. The response is always true.
WAIVE_RETURN = Method("waive-return", json_of(str), json_of(bool), 2.0)

_log = logging.getLogger(__name__)


@dataclass
class _Baseline:
    """The last results of a hierarchy's probes while another node ran it."""

    owner: NodeId
    answers: dict[PathKey, bool] = field(default_factory=dict)  # The keys name no stand-in.
    is_current: bool = True  # Whether that node is still being probed.


@dataclass(kw_only=True)
class _Move:
    """A planned move to this node."""

    term: int
    origin: NodeId
    before: Mapping[PathKey, bool]  # Whether each path answered on the origin.
    is_forced: bool
    is_decided: bool = False
    watches: dict[tuple[str, int], AnswerWatch] = field(default_factory=dict)  # By address and port.


class MoveReturns:
    """Compares the client paths before and after each planned move to this node, and decides on a return."""

    def __init__(
        self,
        context: ServiceContext,
        node: Node,
        service: ServiceRecords,
        planned_moves: PlannedMoves,
        *,
        failed_probes: Callable[[HierarchyId], list[Probe]],
        on_decided: Callable[[], None],
    ) -> None:
        self._context, self._node, self._service = context, node, service
        self._planned_moves = planned_moves
        self._failed_probes, self._on_decided = failed_probes, on_decided
        self._baselines = dict[HierarchyId, _Baseline]()
        self._moves = dict[HierarchyId, _Move]()
        self._forced = set[HierarchyId]()  # The hierarchies that a forced move is about to bring here.
        self._has_arrival = asyncio.Event()
        self._kernel = BlockingRunner("the kernel", timeout_s=CLOSE_TIMEOUT_S)
        self._close_lock = asyncio.Lock()
        self.has_failed = asyncio.Event()  # Set when a path to this node has failed.
        context.rpc.register(WAIVE_RETURN, self._handle_waiver)

    def observe(
        self, name: HierarchyId, answers: Mapping[PathKey, bool], verified: Collection[PathKey]
    ) -> None:
        """Record whether each currently probed path answers, and forget those that are not `verified`."""
        owner = self._context.cluster.owner_of(name)
        baseline = self._baselines.get(name)
        if owner is None or not answers:
            if baseline is not None:
                baseline.is_current = False
            return
        if baseline is None or baseline.owner != owner or not baseline.is_current:
            self._forced.discard(name)  # The forced move was aborted, or has ended on another node.
        earlier = baseline.answers if baseline is not None and baseline.owner == owner else {}
        kept = {key: has_answered for key, has_answered in earlier.items() if key in verified}
        self._baselines[name] = _Baseline(owner, {**kept, **answers})

    def note_arrivals(self) -> None:
        """Record the origins of the moves in progress, which the core forgets once a start succeeds."""
        core = self._node.context
        for name, machine in core.machines.items():
            arrival = machine.state.arrival
            if not arrival or (register := core.authority.register(name)).owner != core.state.me:
                continue
            if self._current_move(name) is None:
                baseline = self._baselines.pop(name, _Baseline(arrival.origin))
                self._moves[name] = _Move(
                    term=register.term,
                    origin=arrival.origin,
                    before=baseline.answers if baseline.owner == arrival.origin else {},
                    is_forced=name in self._forced,
                )
                self._forced.discard(name)
                self._has_arrival.set()

    def target(self, name: HierarchyId) -> NodeId | None:
        """Return the node to which a hierarchy may still return, or None."""
        move = self._current_move(name)
        if move is None or move.is_decided or self._node.context.machines[name].state.leaving is not None:
            return None
        return move.origin if self._service.is_on_trial(name) else None

    def was_cut_off(self, name: HierarchyId, prober: NodeId) -> bool:
        """Return whether a hierarchy came here from `prober` while a standby could not reach it there."""
        move = self._current_move(name)
        if move is None or move.origin != prober:
            return False
        return any(key.remote and not has_answered for key, has_answered in move.before.items())

    async def waive(self, name: HierarchyId, target: NodeId) -> str:
        """Inform `target` that the operator has forced its move. Return the reason for a failure, or ""."""
        try:
            if target == self._context.me:
                await self._handle_waiver(name)
            else:
                await self._context.rpc.call(target, WAIVE_RETURN, name)
        except PeerUnavailableError as error:
            return str(error)
        return ""

    async def run(self, check_readiness: ReadinessCheck) -> None:
        """Decide on each move after which a path has failed, until cancelled."""
        async with asyncio.TaskGroup() as background:
            background.create_task(self._watch_arrivals())
            while True:
                await self.has_failed.wait()
                self.has_failed.clear()
                async with asyncio.TaskGroup() as group:
                    for name, move in self._moves.items():
                        if self.target(name) and self._failed_probes(name):
                            group.create_task(self._decide(name, move, check_readiness))

    async def _handle_waiver(self, name: str) -> bool:
        hierarchy = HierarchyId(name)
        if (move := self._current_move(hierarchy)) is not None:
            move.is_forced = True
        elif hierarchy in self._node.context.machines:
            self._forced.add(hierarchy)
        return True

    def _current_move(self, name: HierarchyId) -> _Move | None:
        """Return the planned move through which this node owns a hierarchy, or None."""
        move = self._moves.get(name)
        if move is None or (register := self._context.cluster.register(name)) is None:
            return None
        return move if (register.term, register.owner) == (move.term, self._context.me) else None

    async def _watch_arrivals(self) -> None:
        watched = dict(self._moves)  # A watch that begins late could miss a client.
        async with asyncio.TaskGroup() as group:
            while True:
                await self._has_arrival.wait()
                self._has_arrival.clear()
                for name, move in self._moves.items():
                    if watched.get(name) is not move and (endpoints := self._unproved_endpoints(name, move)):
                        group.create_task(self._watch_clients(name, move, endpoints))
                watched = dict(self._moves)

    def _unproved_endpoints(self, name: HierarchyId, move: _Move) -> set[tuple[str, int]]:
        """Return the addresses and ports for which a return depends on what the clients experience."""
        machine = self._node.context.machines.get(name)
        if machine is None:
            return set()
        return {
            (key.host, key.port)
            for key in move.before
            for node in machine.spec.nodes
            if key.remote == (node != self._context.me)
            and not self._service.has_reached(name, (node, key.tag, key.host, key.port))
        }

    async def _watch_clients(
        self, name: HierarchyId, move: _Move, endpoints: Collection[tuple[str, int]]
    ) -> None:
        """Watch for answers to remote clients for as long as a move may be reversed."""
        probers = [address for path in self._context.config.paths for address in path.addresses.values()]
        with ExitStack() as scope:
            scope.callback(move.watches.clear)
            try:
                for host, port in endpoints:
                    move.watches[host, port] = scope.enter_context(closing(AnswerWatch(host, port, probers)))
            except OSError as error:
                _log.warning("Cannot observe whether %s answers its clients: %s", name, error)
            while self._is_undecided(name, move):  # noqa: ASYNC110 (a trial also ends by a timeout)
                await asyncio.sleep(POLL_INTERVAL_S)
            async with self._close_lock:
                while move.watches:
                    with suppress(OSError):  # Without a worker thread, `scope` closes the watch.
                        await self._kernel.run(move.watches.popitem()[1].close)

    def _is_undecided(self, name: HierarchyId, move: _Move) -> bool:
        if self._current_move(name) is not move:
            return False
        return self._node.context.machines[name].state.arrival is not None or self.target(name) is not None

    def _find_objection(self, name: HierarchyId, move: _Move) -> Text:
        """Return the reason why the failed probes do not justify a return, or ""."""
        me = self._context.me
        if move.is_forced:
            return message("return-forced")
        if not all(move.before.values()):
            return message("return-unreachable", node=move.origin)
        objection = message("return-unproved", node=me)
        for probe in self._failed_probes(name):
            if self._service.has_reached(name, probe):
                return ""
            prober, tag, host, port = probe
            watch = move.watches.get((host, port))
            if watch is not None and PathKey(tag, host, port, prober != me) in move.before:
                if not watch.has_answered():
                    return ""
                objection = message("return-answered", node=me)
        return objection

    async def _decide(self, name: HierarchyId, move: _Move, check_readiness: ReadinessCheck) -> None:
        context, origin = self._context, move.origin

        async def find_ready() -> tuple[NodeId, str]:
            return origin, await check_readiness(name, origin)

        if not (why := self._find_objection(name, move)):
            back = PlannedMove(hierarchy=name, find_ready=find_ready)
            why = (await self._planned_moves.check(MoveCause.RETURN, back)).reason
            if self._moves[name] is not move or not (self.target(name) and self._failed_probes(name)):
                return  # The path has recovered during the checks, or another command has intervened.
            why = why or self._find_objection(name, move)
        if not (why or allows_switchback(self._node.context, name, origin)):
            why = message("return-outreached", node=origin)  # That node would hand the hierarchy over again.
        if not why:
            answer = await context.submit(BringInService(hierarchy=name, node=origin))
            why = "" if answer.accepted else answer.text
        move.is_decided = True
        self._on_decided()
        text = (
            message("return-declined", hierarchy=name, node=context.me, origin=origin, why=why)
            if why
            else message("return-begun", hierarchy=name, node=context.me, origin=origin)
        )
        context.emit(Kind.MOVE_RETURN, Severity.WARNING, text)
