"""Shares the problems that each standby's last readiness check found, so that every node's status has them.

The same announcement says when the node last served each hierarchy's clients.

Whether a standby is ready travels in its report. The texts do not, because they would make the report too
long for a heartbeat, and a failover would then depend on a further connection.

Invariants:
- Neither a readiness check nor a status report waits for a peer.
- A standby repeats its problems until the current run of each peer's agent has acknowledged them.
"""

import asyncio
from collections.abc import Mapping, Sequence
from itertools import chain, repeat
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from agent.api.reports.service_view import ServiceView
from agent.comm.rpc import EMPTY, Method, PeerRpc, json_of
from agent.core.enums import PeerStanding
from agent.core.ids import NodeId
from agent.core.node import Node
from agent.core.text.phrases import Phrase, map_values

MAX_PROBLEMS, MAX_PROBLEM_CHARS = 3, 300  # The limits for each hierarchy. `kage ready` shows everything.


class KnownProblem(NamedTuple):
    """The English text of a readiness problem, and its translatable form if it has one."""

    text: str
    phrase: Phrase | None = None


class _Announcement(msgspec.Struct, frozen=True, omit_defaults=True):
    """The readiness problems of one node, by hierarchy."""

    node: str
    problems: dict[str, list[str]]
    phrases: dict[str, list[Phrase | None]] = msgspec.field(default_factory=dict)  # parallel to `problems`
    service: dict[str, ServiceView] = msgspec.field(default_factory=dict)


ANNOUNCE = Method("shortfalls", json_of(_Announcement), EMPTY, 4.0)


class KnownShortfalls:
    """The last known readiness problems of this node and its peers."""

    def __init__(self, node: Node, rpc: PeerRpc) -> None:
        self._node, self._rpc, self._is_due = node, rpc, asyncio.Event()
        self._by_node: dict[str, _Announcement] = {node.state.me: _Announcement(node.state.me, {})}
        self._delivered = dict[NodeId, tuple[int, _Announcement]]()  # with the incarnation that received it
        rpc.register(ANNOUNCE, self._handle_announcement)

    def problems_of(self, node: str, hierarchy: str) -> list[str]:
        """Return the problems that `node` last found as a standby of `hierarchy`."""
        return self._by_node[node].problems.get(hierarchy, []) if node in self._by_node else []

    def details_of(self, node: str, hierarchy: str) -> list[KnownProblem]:
        """Return the result of `problems_of` together with the translatable forms."""
        phrases = self._by_node[node].phrases.get(hierarchy, []) if node in self._by_node else []
        return list(
            map(KnownProblem, self.problems_of(node, hierarchy), chain(phrases, repeat(None)), strict=False)
        )

    def publish(
        self, problems: dict[str, list[str]], phrases: Mapping[str, Sequence[Phrase | None]] | None = None
    ) -> None:
        """Replace this node's problems, and have `run` send them to the peers."""
        me = self._node.state.me
        self._by_node[me] = replace(
            self._by_node[me], problems=_abridge(problems), phrases=_abridge(phrases or {})
        )
        self.send_missing()

    def service_of(self, node: str, hierarchy: str) -> ServiceView | None:
        """Return when `node` last served the clients of `hierarchy`, or None if it has not reported that."""
        return self._by_node[node].service.get(hierarchy) if node in self._by_node else None

    def publish_service(self, views: dict[str, ServiceView]) -> None:
        """Replace this node's records of service, and have `run` send them to the peers."""
        me = self._node.state.me
        self._by_node[me] = replace(self._by_node[me], service=views)
        self.send_missing()

    def send_missing(self) -> None:
        """Have `run` send this node's problems to the peers that lack them, as after their restart."""
        if self._uninformed_peers():
            self._is_due.set()

    async def run(self) -> None:
        """Send this node's problems to the peers whenever that is due, until cancelled."""
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            incarnations, announcement = self._uninformed_peers(), self._by_node[self._node.state.me]
            informed, _ = await self._rpc.call_all(incarnations, ANNOUNCE, announcement)
            self._delivered |= {peer: (incarnations[peer], announcement) for peer in informed}

    def _uninformed_peers(self) -> dict[NodeId, int]:
        """Return the incarnation of each live peer that has not acknowledged the current problems."""
        state = self._node.state
        return {
            name: peer.incarnation
            for name, peer in state.peers.items()
            if peer.standing is PeerStanding.ALIVE
            and self._delivered.get(name) != (peer.incarnation, self._by_node[state.me])
        }

    async def _handle_announcement(self, announcement: _Announcement) -> None:
        if announcement.node in self._node.state.peers:
            self._by_node[announcement.node] = announcement


def _abridge[T](by_hierarchy: Mapping[str, Sequence[T]]) -> dict[str, list[T]]:
    return {
        name: [map_values(entry, lambda text: text[:MAX_PROBLEM_CHARS]) for entry in entries[:MAX_PROBLEMS]]
        for name, entries in by_hierarchy.items()
        if entries
    }
