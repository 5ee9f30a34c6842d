"""Gives every voter the causes that the others have found.

Invariants:
- A node sends its whole list, so a lost message is repaired by the next one.
- The causes of a peer are shown only while the run of its agent that has sent them is alive.
- Nothing is sent while a node has no causes, and its peers know that.
"""

import msgspec

from agent.api.reports.causes import Cause
from agent.comm.rpc import EMPTY, Method, json_of
from agent.core.ids import NodeId
from agent.runtime.context import ServiceContext

MAX_SHARED_CAUSES = 20


class CauseList(msgspec.Struct, frozen=True, kw_only=True):
    """The causes that one node has found."""

    node: str
    revision: int  # Counts the changes since the start of the node's agent.
    causes: list[Cause]


SHARE = Method("diagnoses", json_of(CauseList), EMPTY, 2.0)


class SharedCauses:
    """The latest list of each node."""

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._own = CauseList(node=context.me, revision=0, causes=[])
        self._received = dict[NodeId, tuple[int, CauseList]]()  # Each with the incarnation of its sender.
        self._delivered = dict[NodeId, tuple[int, int]]()  # The receiver's incarnation and the revision.
        self.changes = 0  # Counts the changes of all lists.
        context.rpc.register(SHARE, self._handle_share)

    def list_all(self) -> list[Cause]:
        """Return the causes of this node and of its live peers, in an order on which all nodes agree."""
        cluster = self._context.cluster
        alive = cluster.alive_peers() if self._received else []
        lists = [self._own] + [
            shared
            for peer, (incarnation, shared) in self._received.items()
            if peer in alive and incarnation == cluster.incarnation_of(peer)
        ]
        return [cause for shared in sorted(lists, key=lambda shared: shared.node) for cause in shared.causes]

    def replace_own(self, causes: list[Cause]) -> None:
        """Replace the list of this node, which keeps the most decisive causes if there are too many."""
        causes = sorted(causes, key=lambda cause: (cause.rank, cause.tag))[:MAX_SHARED_CAUSES]
        if causes != self._own.causes:
            self._own = CauseList(node=self._own.node, revision=self._own.revision + 1, causes=causes)
            self.changes += 1

    @property
    def is_settled(self) -> bool:
        """Return whether this node has no causes, and no peer may still hold an earlier one."""
        return not self._own.causes and not self._delivered

    async def send(self) -> None:
        """Send this node's list to each live peer that may lack it."""
        cluster = self._context.cluster
        own = self._own
        for peer in self._delivered.keys() - set(self._context.peers):
            del self._delivered[peer]
        due = {
            peer: cluster.incarnation_of(peer)
            for peer in cluster.alive_peers()
            if (own.causes or peer in self._delivered)
            and self._delivered.get(peer) != (cluster.incarnation_of(peer), own.revision)
        }
        for peer, incarnation in due.items():  # A request may arrive although its response is lost.
            self._delivered[peer] = (incarnation, -1)
        replies, _ = await self._context.rpc.call_all(due, SHARE, own)
        for peer in replies:
            self._delivered[peer] = (due[peer], own.revision)
            if not own.causes:
                del self._delivered[peer]

    async def _handle_share(self, shared: CauseList) -> None:
        peer = NodeId(shared.node)
        if peer not in self._context.peers:
            return
        incarnation = self._context.cluster.incarnation_of(peer)
        known = self._received.get(peer)
        if known is None or known[0] != incarnation or known[1].revision < shared.revision:
            self._received[peer] = (incarnation, shared)
            self.changes += 1
