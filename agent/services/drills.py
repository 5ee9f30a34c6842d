"""Starts failover drills, which inject a real fault on the nodes that they affect.

Invariants:
- Each node injects the fault into itself, so all of the cluster's safety rules still apply.
- Every drill ends automatically, even if the client or node that requested it is gone.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import msgspec

from agent.comm.rpc import Method, PeerUnavailableError, json_of
from agent.core.effects import Kind, Severity
from agent.core.enums import Phase
from agent.core.events import Departing
from agent.core.ids import Instant, NodeId, PathId, Tag, later
from agent.core.phrases import Phrase, message
from agent.i18n import in_english
from agent.runtime.context import ServiceContext
from agent.runtime.result import REJECTION, Rejection, Result, Status

RPC_TIMEOUT_S = 2.0
FENCE_DELAY_S = 0.1  # The delay before self-fencing, so that the RPC response can be sent first.
# How long a comm path is ignored, in multiples of `dead_after`. It counts as down for the last two.
PATH_OUTAGE_FACTOR = 3
# How long an injected failure lasts beyond two check intervals, to allow for a busy host.
DETECTION_MARGIN_MS = 60_000
LEAVE_TIMEOUT_S, POLL_INTERVAL_S = 300.0, 0.25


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


DRILL = Method("drill", json_of(_DrillRequest), REJECTION, RPC_TIMEOUT_S)


@dataclass(frozen=True, kw_only=True)
class Faults:
    """The faults that a drill can inject on this node."""

    fence_this_node: Callable[[str], None]  # Self-fences this node with the given reason.
    drop_path: Callable[[PathId, int], None]  # Ignores a comm path for the given number of milliseconds.
    # Fails a resource's checks until the given time, with the given reason.
    fail_resource: Callable[[Tag, Instant, str], None]
    depart: Callable[[Departing], None]


class DrillRunner:
    """Sends drill requests to the affected nodes, and injects the faults that are requested of this node."""

    def __init__(self, context: ServiceContext, faults: Faults) -> None:
        self._context, self._faults = context, faults
        context.rpc.register(DRILL, self._inject_fault)

    async def start(self, event: str, name: str, user: str) -> Result:
        """Start a drill for `user` on all affected nodes. The result is rejected if any node refuses."""
        request = _DrillRequest(self._context.me, event, name, user)
        nodes = self._affected_nodes(event, name)
        outcomes = await asyncio.gather(*(self._start_on(node, request) for node in nodes))
        if reasons := [rejection.message for rejection in outcomes if rejection]:
            return Result.rejected(message("clauses", clauses=reasons))
        return Result(Status.PENDING, message("drill-accepted", event=event, name=name))

    def _affected_nodes(self, event: str, name: str) -> Sequence[NodeId]:
        """Return the nodes that must inject the fault for a drill."""
        cluster = self._context.cluster
        if event == "path-lost":
            return self._context.me, *cluster.alive_peers()
        if event == "resource-failed":
            owner = next(
                cluster.owner_of(spec.name)
                for spec in self._context.config.cluster.hierarchies
                if any(resource.tag == name for resource in spec.resources)
            )
            return () if owner is None else (owner,)
        return (NodeId(name),)

    async def _start_on(self, node: NodeId, request: _DrillRequest) -> Rejection | None:
        if node == self._context.me:
            return await self._inject_fault(request)
        try:
            return await self._context.rpc.call(node, DRILL, request)
        except PeerUnavailableError as error:
            return Rejection(message("drill-node-unavailable", node=node, why=str(error)))

    async def _inject_fault(self, request: _DrillRequest) -> Rejection | None:
        """Inject a drill's fault on this node. Return a rejection if that fails, and otherwise None."""
        context = self._context
        drill = message("drill", whence=request.origin)
        reason = in_english(drill)
        loop = asyncio.get_running_loop()
        match request.event:
            case "node-lost":
                context.emit(Kind.FENCING_MYSELF, Severity.ALARM, drill)
                loop.call_later(FENCE_DELAY_S, self._faults.fence_this_node, reason)
            case "path-lost":
                self._faults.drop_path(
                    PathId(request.name), PATH_OUTAGE_FACTOR * context.config.cluster.heartbeat.dead_after_ms
                )
            case "resource-failed":
                if rejection := self._fail_resource(Tag(request.name), reason):
                    return rejection
            case "leave":
                self._faults.depart(Departing(self._context.clock.boottime_ms()))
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
        """Make a resource's checks fail temporarily. Return a rejection if it has no periodic check."""
        resources = (
            resource for spec in self._context.config.cluster.hierarchies for resource in spec.resources
        )
        interval_ms = next((resource.check_interval_ms for resource in resources if resource.tag == tag), 0)
        if not interval_ms:
            return Rejection(message("drill-unchecked", tag=tag))
        self._faults.fail_resource(
            tag, later(self._context.clock.boottime_ms(), 2 * interval_ms + DETECTION_MARGIN_MS), reason
        )
        return None

    def _restart_after_leaving(self, deadline_s: float) -> None:
        """Terminate the agent once all hierarchies have left this node, or at the deadline.

        A node that has announced its shutdown rejoins the cluster only after its agent restarts. systemd
        starts the agent again.
        """
        loop = asyncio.get_running_loop()
        hierarchies = self._context.cluster.local_hierarchies().values()
        all_stopped = all(
            hierarchy.phase is Phase.STOPPED and not hierarchy.is_leaving for hierarchy in hierarchies
        )
        if all_stopped or loop.time() >= deadline_s:
            signal.raise_signal(signal.SIGTERM)  # This is the signal that `systemctl restart` sends.
        else:
            loop.call_later(POLL_INTERVAL_S, self._restart_after_leaving, deadline_s)
