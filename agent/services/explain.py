"""Why a hierarchy runs on a node or not, as each node answers for itself (`agent.core.policy.takeover`)."""

from __future__ import annotations

import asyncio

import msgspec

from agent.comm.rpc import TEXT, Method, PeerUnavailableError, json_of
from agent.core.ids import FOREVER, HierarchyId, NodeId
from agent.runtime.context import ServiceContext

WITHIN_S = 2.0


class Explanation(msgspec.Struct, frozen=True, kw_only=True):
    """One node's answer."""

    node: str
    owns: bool = False
    reason: str = ""  # a word for programs, such as "owner-runs-it"; "" where the node didn't answer
    why: str = ""  # for people
    left_ms: int | None = None  # it is over then, if nothing else happens


EXPLAIN = Method("explain", TEXT, json_of(Explanation), WITHIN_S)  # the request is a hierarchy's name


class Explaining:
    """Of one agent."""

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        context.rpc.register(EXPLAIN, self._tell)

    async def all(self, name: HierarchyId) -> list[Explanation]:
        """Every node that may run it, by priority."""
        nodes = self._context.config.cluster.hierarchy(name).nodes
        return list(await asyncio.gather(*(self._of(node, name) for node in nodes)))

    async def _of(self, node: NodeId, name: HierarchyId) -> Explanation:
        if node == self._context.me:
            return self._here(name)
        try:
            return await self._context.rpc.call(node, EXPLAIN, name)
        except PeerUnavailableError as silent:
            return Explanation(node=node, why=str(silent))

    async def _tell(self, name: str) -> Explanation:
        return self._here(HierarchyId(name))

    def _here(self, name: HierarchyId) -> Explanation:
        me, at = self._context.me, self._context.clock.boottime_ms()
        if (answer := self._context.cluster.explain(name, at)) is None:
            return Explanation(node=me, why="it isn't in this node's configuration")
        owns, reason, text, until = answer
        left_ms = until - at if until < FOREVER else None
        return Explanation(node=me, owns=owns, reason=reason.word, why=text, left_ms=left_ms)
