"""What operators try out, done for real by the nodes that it concerns.

Keeps: each node does it to itself, so every rule holds as ever; each drill ends by itself, also if whoever
asked for it is gone.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Sequence

import msgspec

from agent.core.effects import Kind, Severity
from agent.core.enums import PeerStanding, Phase
from agent.core.events import Departing
from agent.core.ids import NodeId, PathId, Tag, later
from agent.core.node import Node
from agent.core.phrases import Phrase, say
from agent.runtime.agent import Agent
from agent.runtime.clock import boottime_ms
from agent.runtime.colleagues import Silent
from agent.words import in_english

TOPIC = "drill"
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


class Drilling:
    """Of one agent."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        agent.colleagues.answer(TOPIC, self._begin)

    async def begin(self, event: str, name: str, user: str) -> str:
        """Have it happen, as `user` wants; why it doesn't, or "" if it does."""
        asked = msgspec.json.encode(_DrillRequest(self._agent.me, event, name, user))
        nodes = self._concerned(event, name)
        return "; ".join(filter(None, await asyncio.gather(*(self._ask(each, asked) for each in nodes))))

    def _concerned(self, event: str, name: str) -> Sequence[NodeId]:
        state = self._node.state
        if event == "path-lost":
            alive = (each for each, life in state.peers.items() if life.standing is PeerStanding.ALIVE)
            return self._agent.me, *alive
        if event == "resource-failed":
            parts = self._node.parts
            owner = next(
                parts.authority.register(each.name).owner
                for each in state.cluster.hierarchies
                if any(resource.tag == name for resource in each.resources)
            )
            return () if owner is None else (owner,)
        return (NodeId(name),)

    async def _ask(self, node: NodeId, asked: bytes) -> str:
        if node == self._agent.me:
            return (await self._begin(asked)).decode()
        try:
            return (await self._agent.colleagues.ask(node, TOPIC, asked, WITHIN_S)).decode(errors="replace")
        except Silent as silent:
            return f"nothing happens at {node}, as far as is known: {silent}"

    async def _begin(self, body: bytes) -> bytes:
        """Why this node doesn't do it, or nothing."""
        asked, agent = msgspec.json.decode(body, type=_DrillRequest), self._agent
        drill = say("drill", whence=asked.whence)
        why = in_english(drill)
        loop = asyncio.get_running_loop()
        match asked.event:
            case "node-lost":
                agent.tell(Kind.FENCING_MYSELF, Severity.ALARM, drill)
                loop.call_later(FIRST_S, agent.fence_this_node, why)
            case "path-lost":
                agent.comm.deafen(PathId(asked.name), PATH_FOR * agent.config.cluster.heartbeat.dead_after_ms)
            case "resource-failed":
                if why_not := self._fail(Tag(asked.name), why):
                    return why_not.encode()
            case "leave":
                agent.feed(Departing(boottime_ms()))
                self._restart_once_left(loop.time() + LEFT_WITHIN_S)
            case _:
                return f"{agent.me} doesn't know the drill {asked.event}: install the same version".encode()
        agent.tell(
            Kind.DRILL,
            Severity.INFO,
            say("drill-begun", event=asked.event, name=asked.name, whence=asked.whence),
        )
        return b""

    def _fail(self, tag: Tag, why: str) -> str:
        resources = (each for spec in self._agent.config.cluster.hierarchies for each in spec.resources)
        interval_ms = next((each.check_interval_ms for each in resources if each.tag == tag), 0)
        if not interval_ms:
            return f"{tag} is never checked (check_interval), so nobody would find that it has failed"
        self._agent.pretences.fail(tag, later(boottime_ms(), 2 * interval_ms + FOUND_WITHIN_MS), why)
        return ""

    def _restart_once_left(self, until_s: float) -> None:
        """A machine that stops doesn't come back before its agent begins anew: systemd starts it again."""
        loop = asyncio.get_running_loop()
        machines = self._node.parts.machines.values()
        left = all(each.phase is Phase.STOPPED and each.life.leaving is None for each in machines)
        if left or loop.time() >= until_s:
            signal.raise_signal(signal.SIGTERM)  # as `systemctl restart`
        else:
            loop.call_later(LOOK_EVERY_S, self._restart_once_left, until_s)

    @property
    def _node(self) -> Node:
        assert self._agent.node is not None  # drills are asked for while the agent runs
        return self._agent.node
