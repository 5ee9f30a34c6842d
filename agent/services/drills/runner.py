"""Starts failover drills, which inject a real fault on the nodes that they affect.

Invariants:
- Each node injects the fault into itself, so all of the cluster's safety rules still apply.
- Every drill ends automatically, even if the client or node that requested it is gone (see `cleanup`).
- A drill that would cost quorum, or whose move fails the checks of a switchover, starts only if it is forced.
"""

import asyncio
import signal
from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from agent.comm.rpc import Method, PeerUnavailableError, json_of
from agent.core.effects import Kind, Severity
from agent.core.enums import Phase
from agent.core.events import Departing
from agent.core.ids import HierarchyId, Instant, NodeId, PathId, Tag, later
from agent.core.messages import BringInService
from agent.core.text.phrases import Phrase, message
from agent.i18n import in_english
from agent.moves.move_checks import Check, MoveCause
from agent.moves.planned_moves import PlannedMove, PlannedMoves
from agent.runtime.context import ServiceContext
from agent.runtime.request_status import Status
from agent.runtime.result import REJECTION, Rejection, Result
from agent.services.drills.cleanup import DrillCleanup, Undo

NODE_EVENTS = ("node-lost", "leave")  # The drills that stop a node's agent, and with it a vote.
RPC_TIMEOUT_S = 2.0
# The delay before self-fencing, so that the RPC response and the drill's event reach the peers first.
FENCE_DELAY_S = 0.5
# How long a comm path is ignored, in multiples of `dead_after`. It counts as down for the last two.
PATH_OUTAGE_FACTOR = 3
# How long an injected failure lasts beyond two check intervals, to allow for a busy host.
DETECTION_MARGIN_MS = 60_000
LEAVE_TIMEOUT_S, POLL_INTERVAL_S = 300.0, 0.25
START_TIMEOUT_MS = 10_000  # A drill other than `resource-failed` disturbs its hierarchies within this time.
MAX_WAIT_MS = 86_400_000  # The upper limit for the waits that a client requests.


class _DrillRequest(msgspec.Struct, frozen=True):
    """The RPC request that starts a drill on a node. `event` and `name` are the arguments of `kage plan`."""

    by: NodeId
    event: str
    name: str
    user: str = ""

    @property
    def origin(self) -> Phrase:
        """Return a message that names the user and the node that requested the drill."""
        return (
            message("asked-by-at", user=self.user, node=self.by)
            if self.user
            else message("asked-at", node=self.by)
        )

    @property
    def fault(self) -> Phrase:
        """Return the message that the injected fault reports."""
        return message("drill", whence=self.origin)


class _NoResponse(Rejection):
    """The outcome of a drill request that a node did not answer."""


class _UnconfirmedResult(Result):
    """A rejection after which the fault may have been injected anyway, so the undo records must remain."""


DRILL = Method("drill", json_of(_DrillRequest), REJECTION, RPC_TIMEOUT_S)


@dataclass(frozen=True, kw_only=True)
class Faults:
    """The faults that a drill can inject on this node."""

    fence_this_node: Callable[[str], None]  # Self-fences this node with the given reason.
    drop_path: Callable[[PathId, int], None]  # Ignores a comm path for the given number of milliseconds.
    # Fails a resource's checks until the given time, with the given reason.
    fail_resource: Callable[[Tag, Instant, str], None]
    depart: Callable[[Departing], None]


@dataclass(frozen=True, kw_only=True)
class DrillOptions:
    """The options of a drill; see `agent.api.reports.DrillWanted`."""

    node: NodeId | None
    force: bool
    back: bool
    timeout_ms: int
    hold_ms: int


class DrillRunner:
    """Sends drill requests to the affected nodes, and injects the faults that are requested of this node."""

    def __init__(
        self, context: ServiceContext, faults: Faults, *, moves: PlannedMoves, cleanup: DrillCleanup
    ) -> None:
        self._context, self._faults = context, faults
        self._moves = moves
        self.cleanup = cleanup
        context.rpc.register(DRILL, self._inject_fault)

    async def start(self, event: str, name: str, user: str, options: DrillOptions) -> Result:
        """Start a drill for `user` on all affected nodes. The result is rejected if any node refuses."""
        request = _DrillRequest(self._context.me, event, name, user)
        at = self._context.clock.boottime_ms()
        loss = self._context.cluster.quorum_loss(NodeId(name), at) if event in NODE_EVENTS else ""
        if loss and not options.force:
            return Result.rejected(message("drill-needs-force", why=loss))
        if (refusal := await self._check_move(request, options)) is not None:
            return refusal
        owner = self._target(request)
        if owner is None or not (records := self._undo_records(request, owner, options)):
            return await self._trigger(request, options)
        rejection = await self.cleanup.send(owner, records)
        result = Result.rejected(rejection) if rejection else await self._trigger(request, options)
        if not result.accepted and not isinstance(result, _UnconfirmedResult):
            await self.cleanup.send(owner, records, discard=True)
        return result

    async def _check_move(self, request: _DrillRequest, options: DrillOptions) -> Result | None:
        """Return the refusal of a drill whose move fails its checks, or None."""
        if request.event in NODE_EVENTS:
            cause = MoveCause.LEAVE_DRILL if request.event == "leave" else MoveCause.NODE_LOSS_DRILL
            move = PlannedMove(node=NodeId(request.name), force=options.force)
        elif names := self._hierarchies(request):
            cause = MoveCause.DRILL
            move = PlannedMove(hierarchy=names[0], target=options.node, force=options.force)
        else:
            return None
        _, failed, reason = await self._moves.check(cause, move)
        if failed is Check.OPERATION:
            return Result.rejected(reason)  # `--force` would not help.
        return Result.rejected(message("drill-target-not-ready", why=reason)) if failed else None

    def _hierarchies(self, request: _DrillRequest) -> list[HierarchyId]:
        """Return the hierarchies that a drill moves."""
        context, event, name = self._context, request.event, request.name
        return [
            spec.name
            for spec in context.config.cluster.hierarchies
            if (event in NODE_EVENTS and context.cluster.owner_of(spec.name) == name)
            or (event == "in-service" and spec.name == name)
            or (event == "resource-failed" and any(resource.tag == name for resource in spec.resources))
        ]

    def _target(self, request: _DrillRequest) -> NodeId | None:
        """Return the node that a drill takes hierarchies away from, or None if there is none."""
        if request.event in NODE_EVENTS:
            return NodeId(request.name)
        return next(map(self._context.cluster.owner_of, self._hierarchies(request)), None)

    def _undo_records(self, request: _DrillRequest, owner: NodeId, options: DrillOptions) -> list[Undo]:
        """Return the records with which `owner` undoes the drill, or [] if nothing needs to be undone."""
        failed = Tag(request.name) if request.event == "resource-failed" else None
        if (failed is None and not options.back) or (request.event == "in-service" and options.node == owner):
            return []
        start_ms = START_TIMEOUT_MS if failed is None else self._detection_ms(failed)
        timeout_ms, hold_ms = (min(max(ms, 0), MAX_WAIT_MS) for ms in (options.timeout_ms, options.hold_ms))
        return [
            Undo(
                hierarchy=name,
                term=register.term,
                back=options.back,
                failed=failed,
                reason=in_english(request.fault),
                user=request.user,
                start_s=start_ms / 1_000,
                hold_s=hold_ms / 1_000,
                expiry_s=(start_ms + 2 * timeout_ms + hold_ms) / 1_000,
            )
            for name in self._hierarchies(request)
            if (register := self._context.cluster.register(name)) is not None
        ]

    async def _trigger(self, request: _DrillRequest, options: DrillOptions) -> Result:
        """Cause the drill's event. A switchover is an ordinary command; every other drill injects a fault."""
        context = self._context
        if request.event == "in-service":
            command = BringInService(hierarchy=HierarchyId(request.name), node=options.node)
            answer = await context.submit(command, request.user)
            return Result.from_answer(answer.accepted, answer.text)
        if request.event == "path-lost":
            nodes = [context.me, *context.cluster.alive_peers()]
        elif (target := self._target(request)) is not None:
            nodes = [target]
        else:
            return Result.rejected(message("drill-no-owner", tag=request.name))
        outcomes = await asyncio.gather(*(self._start_on(node, request) for node in nodes))
        if reasons := [rejection.message for rejection in outcomes if rejection]:
            is_unconfirmed = any(isinstance(outcome, _NoResponse) for outcome in outcomes)
            result_type = _UnconfirmedResult if is_unconfirmed else Result
            return result_type(Status.REJECTED, message("clauses", clauses=reasons))
        return Result(Status.PENDING, message("drill-accepted", event=request.event, name=request.name))

    async def _start_on(self, node: NodeId, request: _DrillRequest) -> Rejection | None:
        if node == self._context.me:
            return await self._inject_fault(request)
        try:
            return await self._context.rpc.call(node, DRILL, request)
        except PeerUnavailableError as error:
            return _NoResponse(message("drill-node-unavailable", node=node, why=str(error)))

    async def _inject_fault(self, request: _DrillRequest) -> Rejection | None:
        """Inject a drill's fault on this node. Return a rejection if that fails, and otherwise None."""
        context = self._context
        reason = in_english(request.fault)
        loop = asyncio.get_running_loop()
        match request.event:
            case "node-lost":
                context.emit(Kind.FENCING_MYSELF, Severity.ALARM, request.fault)
                loop.call_later(FENCE_DELAY_S, self._faults.fence_this_node, reason)
            case "path-lost":
                self._faults.drop_path(
                    PathId(request.name), PATH_OUTAGE_FACTOR * context.config.cluster.heartbeat.dead_after_ms
                )
            case "resource-failed":
                if rejection := self._fail_resource(Tag(request.name), reason):
                    return rejection
            case "leave":
                self._faults.depart(Departing(self._context.clock.boottime_ms(), revocable=True))
                self._restart_after_leaving(loop.time() + LEAVE_TIMEOUT_S)
            case _:
                return Rejection(message("drill-unknown", node=context.me, event=request.event))
        context.emit(
            Kind.DRILL,
            Severity.INFO,
            message("drill-begun", event=request.event, name=request.name, whence=request.origin),
        )
        return None

    def _fail_resource(self, tag: Tag, reason: str) -> Rejection | None:
        """Make a resource's checks fail temporarily. Return a rejection if that would not be detected."""
        if tag not in self._context.cluster.resources_in_service():
            return Rejection(message("drill-no-owner", tag=tag))
        if not (detection_ms := self._detection_ms(tag)):
            return Rejection(message("drill-unchecked", tag=tag))
        self._faults.fail_resource(tag, later(self._context.clock.boottime_ms(), detection_ms), reason)
        return None

    def _detection_ms(self, tag: Tag) -> int:
        """Return the time within which a failure of a resource is detected, or 0 if it has no
        periodic check.
        """
        resources = (
            resource for spec in self._context.config.cluster.hierarchies for resource in spec.resources
        )
        interval_ms = next((resource.check_interval_ms for resource in resources if resource.tag == tag), 0)
        return 2 * interval_ms + DETECTION_MARGIN_MS if interval_ms else 0

    def _restart_after_leaving(self, deadline_s: float) -> None:
        """Terminate the agent once all hierarchies have left this node, or at the deadline.

        A node that has announced its shutdown rejoins the cluster only after its agent restarts. systemd
        starts the agent again. A leave that was revoked needs no restart.
        """
        if not self._context.cluster.is_departing():
            return
        loop = asyncio.get_running_loop()
        hierarchies = self._context.cluster.local_hierarchies().values()
        all_stopped = all(
            hierarchy.phase is Phase.STOPPED and not hierarchy.is_leaving for hierarchy in hierarchies
        )
        if all_stopped or loop.time() >= deadline_s:
            signal.raise_signal(signal.SIGTERM)  # This is the signal that `systemctl restart` sends.
        else:
            loop.call_later(POLL_INTERVAL_S, self._restart_after_leaving, deadline_s)
