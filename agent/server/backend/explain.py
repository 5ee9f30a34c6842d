"""Collects each node's explanation of why it does or does not run a hierarchy.

The explanations are based on the takeover rules in `agent.core.policy.ownership.takeover`.
"""

import asyncio

import msgspec

from agent.comm.rpc import TEXT, Method, PeerUnavailableError, json_of
from agent.core.ids import FOREVER, HierarchyId, NodeId
from agent.runtime.context import ServiceContext

RPC_TIMEOUT_S = 2.0


class Explanation(msgspec.Struct, frozen=True, kw_only=True):
    """One node's explanation of why it does or does not run a hierarchy."""

    node: str
    owns: bool = False
    reason: str = ""  # A machine-readable code such as "owner-runs-it", or "" if the node could not explain.
    why: str = ""  # The human-readable explanation.
    left_ms: int | None = None  # The time until this reason expires, if nothing else changes.


EXPLAIN = Method("explain", TEXT, json_of(Explanation), RPC_TIMEOUT_S)  # The request is a hierarchy's name.


class Explainer:
    """Queries all nodes for why they do or do not run a hierarchy, and answers such queries from peers."""

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        context.rpc.register(EXPLAIN, self._handle_explain)

    async def collect(self, name: HierarchyId) -> list[Explanation]:
        """Return an explanation from every node that may run the hierarchy, in priority order."""
        nodes = self._context.config.cluster.hierarchy(name).nodes
        return list(await asyncio.gather(*(self._query_node(node, name) for node in nodes)))

    async def _query_node(self, node: NodeId, name: HierarchyId) -> Explanation:
        if node == self._context.me:
            return self._explain_locally(name)
        try:
            return await self._context.rpc.call(node, EXPLAIN, name)
        except PeerUnavailableError as error:
            return Explanation(node=node, why=str(error))

    async def _handle_explain(self, name: str) -> Explanation:
        return self._explain_locally(HierarchyId(name))

    def _explain_locally(self, name: HierarchyId) -> Explanation:
        me, at = self._context.me, self._context.clock.boottime_ms()
        if (result := self._context.cluster.explain(name, at)) is None:
            return Explanation(node=me, why=f"{name} is not in the configuration of {me}")
        owns, reason, text, until = result
        left_ms = until - at if until < FOREVER else None
        return Explanation(node=me, owns=owns, reason=reason.word, why=text, left_ms=left_ms)
