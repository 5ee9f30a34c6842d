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
from agent.core.phrases import Phrase, say
from agent.i18n import in_english
from agent.runtime.context import ServiceContext
from agent.runtime.result import REJECTION, Rejection, Result, Status

WITHIN_S = 2.0
FIRST_S = 0.1  # The delay before self-fencing, so that the RPC response can be sent first.
# How long a comm path is ignored, in multiples of `dead_after`. It counts as down for the last two.
PATH_FOR = 3
# How long an injected failure lasts beyond two check intervals, to allow for a busy host.
FOUND_WITHIN_MS = 60_000
LEFT_WITHIN_S, LOOK_EVERY_S = 300.0, 0.25


class _DrillRequest(msgspec.Struct, frozen=True):
    """The RPC request that starts a drill on a node. `event` and `name` are the arguments of `kage plan`."""

    by: NodeId
    event: str
    name: str
    user: str = ""

    @property
    def whence(self) -> Phrase:
        """Return a message that names the user and the node that requested the drill."""
        return (
            say("asked-by-at", user=self.user, node=self.by) if self.user else say("asked-at", node=self.by)
        )


DRILL = Method("drill", json_of(_DrillRequest), REJECTION, WITHIN_S)


@dataclass(frozen=True, kw_only=True)
class Faults:
    """The faults that a drill can inject on this node."""

    fence_this_node: Callable[[str], None]  # Self-fences this node with the given reason.
    drop_path: Callable[[PathId, int], None]  # Ignores a comm path for the given number of milliseconds.
    # Fails a resource's checks until the given time, with the given reason.
    fail_resource: Callable[[Tag, Instant, str], None]
    depart: Callable[[Departing], None]


class Drilling:
    """Sends drill requests to the affected nodes, and injects the faults that are requested of this node."""

    def __init__(self, context: ServiceContext, faults: Faults) -> None:
        self._context, self._faults = context, faults
        context.rpc.register(DRILL, self._begin)

    async def begin(self, event: str, name: str, user: str) -> Result:
        """Start a drill for `user` on all affected nodes. The result is rejected if any node refuses."""
        request = _DrillRequest(self._context.me, event, name, user)
        nodes = self._concerned(event, name)
        outcomes = await asyncio.gather(*(self._ask(node, request) for node in nodes))
        if reasons := [rejection.message for rejection in outcomes if rejection]:
            return Result.rejected(say("clauses", clauses=reasons))
        return Result(Status.PENDING, say("drill-accepted", event=event, name=name))

    def _concerned(self, event: str, name: str) -> Sequence[NodeId]:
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

    async def _ask(self, node: NodeId, asked: _DrillRequest) -> Rejection | None:
        if node == self._context.me:
            return await self._begin(asked)
        try:
            return await self._context.rpc.call(node, DRILL, asked)
        except PeerUnavailableError as error:
            return Rejection(say("drill-node-unavailable", node=node, why=str(error)))

    async def _begin(self, asked: _DrillRequest) -> Rejection | None:
        """Inject a drill's fault on this node. Return a rejection if that fails, and otherwise None."""
        context = self._context
        drill = say("drill", whence=asked.whence)
        reason = in_english(drill)
        loop = asyncio.get_running_loop()
        match asked.event:
            case "node-lost":
                context.emit(Kind.FENCING_MYSELF, Severity.ALARM, drill)
                loop.call_later(FIRST_S, self._faults.fence_this_node, reason)
            case "path-lost":
                self._faults.drop_path(
                    PathId(asked.name), PATH_FOR * context.config.cluster.heartbeat.dead_after_ms
                )
            case "resource-failed":
                if rejection := self._fail(Tag(asked.name), reason):
                    return rejection
            case "leave":
                self._faults.depart(Departing(self._context.clock.boottime_ms()))
                self._restart_once_left(loop.time() + LEFT_WITHIN_S)
            case _:
                return Rejection(say("drill-unknown", node=context.me, event=asked.event))
        context.emit(
            Kind.DRILL,
            Severity.INFO,
            say("drill-begun", event=asked.event, name=asked.name, whence=asked.whence),
        )
        return None

    def _fail(self, tag: Tag, why: str) -> Rejection | None:
        """Make a resource's checks fail temporarily. Return a rejection if it has no periodic check."""
        resources = (
            resource for spec in self._context.config.cluster.hierarchies for resource in spec.resources
        )
        interval_ms = next((resource.check_interval_ms for resource in resources if resource.tag == tag), 0)
        if not interval_ms:
            return Rejection(say("drill-unchecked", tag=tag))
        self._faults.fail_resource(
            tag, later(self._context.clock.boottime_ms(), 2 * interval_ms + FOUND_WITHIN_MS), why
        )
        return None

    def _restart_once_left(self, until_s: float) -> None:
        """Terminate the agent once all hierarchies have left this node, or at the deadline.

        A node that has announced its shutdown rejoins the cluster only after its agent restarts. systemd
        starts the agent again.
        """
        loop = asyncio.get_running_loop()
        hierarchies = self._context.cluster.local_hierarchies().values()
        all_stopped = all(
            hierarchy.phase is Phase.STOPPED and not hierarchy.is_leaving for hierarchy in hierarchies
        )
        if all_stopped or loop.time() >= until_s:
            signal.raise_signal(signal.SIGTERM)  # This is the signal that `systemctl restart` sends.
        else:
            loop.call_later(LOOK_EVERY_S, self._restart_once_left, until_s)
