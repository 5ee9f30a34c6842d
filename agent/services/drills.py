"""What operators try out, done for real by the nodes that it concerns.

Keeps: each node does it to itself, so every rule holds as ever; each drill ends by itself, also if whoever
asked for it is gone.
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
FIRST_S = 0.1  # for the answer to be sent
PATH_FOR = 3  # times `dead_after`: it is down for the last two
FOUND_WITHIN_MS = 60_000  # beside two intervals of its check, on a busy machine
LEFT_WITHIN_S, LOOK_EVERY_S = 300.0, 0.25


class _DrillRequest(msgspec.Struct, frozen=True):
    """What shall happen, in the words of `kage plan`."""

    by: NodeId
    event: str
    name: str
    user: str = ""

    @property
    def whence(self) -> Phrase:
        """Whose wish it is, for people."""
        return (
            say("asked-by-at", user=self.user, node=self.by) if self.user else say("asked-at", node=self.by)
        )


DRILL = Method("drill", json_of(_DrillRequest), REJECTION, WITHIN_S)


@dataclass(frozen=True, kw_only=True)
class Faults:
    """The faults that a drill can inject on this node."""

    fence_this_node: Callable[[str], None]  # takes the reason
    drop_path: Callable[[PathId, int], None]  # ignores a comm path for that many milliseconds
    fail_resource: Callable[[Tag, Instant, str], None]  # fails its checks until then, with that reason
    depart: Callable[[Departing], None]


class Drilling:
    """Of one agent."""

    def __init__(self, context: ServiceContext, faults: Faults) -> None:
        self._context, self._faults = context, faults
        context.rpc.register(DRILL, self._begin)

    async def begin(self, event: str, name: str, user: str) -> Result:
        """Start a drill for `user` on the nodes that it concerns."""
        asked = _DrillRequest(self._context.me, event, name, user)
        nodes = self._concerned(event, name)
        outcomes = await asyncio.gather(*(self._ask(node, asked) for node in nodes))
        if reasons := [rejection.message for rejection in outcomes if rejection]:
            return Result.rejected(say("clauses", clauses=reasons))
        return Result(Status.PENDING, say("drill-accepted", event=event, name=name))

    def _concerned(self, event: str, name: str) -> Sequence[NodeId]:
        cluster = self._context.cluster
        if event == "path-lost":
            return self._context.me, *cluster.alive_peers()
        if event == "resource-failed":
            owner = next(
                cluster.owner_of(each.name)
                for each in self._context.config.cluster.hierarchies
                if any(resource.tag == name for resource in each.resources)
            )
            return () if owner is None else (owner,)
        return (NodeId(name),)

    async def _ask(self, node: NodeId, asked: _DrillRequest) -> Rejection | None:
        if node == self._context.me:
            return await self._begin(asked)
        try:
            return await self._context.rpc.call(node, DRILL, asked)
        except PeerUnavailableError as silent:
            return Rejection(say("drill-node-unavailable", node=node, why=str(silent)))

    async def _begin(self, asked: _DrillRequest) -> Rejection | None:
        """Inject the drill's fault on this node, unless it is rejected."""
        context = self._context
        drill = say("drill", whence=asked.whence)
        why = in_english(drill)
        loop = asyncio.get_running_loop()
        match asked.event:
            case "node-lost":
                context.emit(Kind.FENCING_MYSELF, Severity.ALARM, drill)
                loop.call_later(FIRST_S, self._faults.fence_this_node, why)
            case "path-lost":
                self._faults.drop_path(
                    PathId(asked.name), PATH_FOR * context.config.cluster.heartbeat.dead_after_ms
                )
            case "resource-failed":
                if rejection := self._fail(Tag(asked.name), why):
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
        resources = (each for spec in self._context.config.cluster.hierarchies for each in spec.resources)
        interval_ms = next((each.check_interval_ms for each in resources if each.tag == tag), 0)
        if not interval_ms:
            return Rejection(say("drill-unchecked", tag=tag))
        self._faults.fail_resource(
            tag, later(self._context.clock.boottime_ms(), 2 * interval_ms + FOUND_WITHIN_MS), why
        )
        return None

    def _restart_once_left(self, until_s: float) -> None:
        """A machine that stops doesn't come back before its agent begins anew: systemd starts it again."""
        loop = asyncio.get_running_loop()
        hierarchies = self._context.cluster.local_hierarchies().values()
        left = all(each.phase is Phase.STOPPED and not each.is_leaving for each in hierarchies)
        if left or loop.time() >= until_s:
            signal.raise_signal(signal.SIGTERM)  # as `systemctl restart`
        else:
            loop.call_later(LOOK_EVERY_S, self._restart_once_left, until_s)
