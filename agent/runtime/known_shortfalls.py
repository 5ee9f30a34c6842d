"""Shares the problems that each standby's last readiness check found, so that every node's status has them.

Invariants:
- Neither a readiness check nor a status report waits for a peer.
- A standby repeats its problems after every check, so a peer that missed them gets them after the next one.
"""

from __future__ import annotations

import asyncio

import msgspec

from agent.comm.rpc import EMPTY, Method, PeerRpc, json_of
from agent.core.node import Node
from agent.core.protocol_version import TAKEOVER_NEEDS_VERSION

MAX_PROBLEMS, MAX_PROBLEM_CHARS = 3, 300  # The limits for each hierarchy. `kage ready` shows everything.


class _Announcement(msgspec.Struct, frozen=True):
    """The readiness problems of one node, by hierarchy."""

    node: str
    problems: dict[str, list[str]]


ANNOUNCE = Method("shortfalls", json_of(_Announcement), EMPTY, 4.0)


class KnownShortfalls:
    """The last known readiness problems of this node and its peers."""

    def __init__(self, node: Node, rpc: PeerRpc) -> None:
        self._node, self._rpc, self._checked = node, rpc, asyncio.Event()
        self._by_node = dict[str, dict[str, list[str]]]()
        rpc.register(ANNOUNCE, self._handle_announcement)

    def problems_of(self, node: str, hierarchy: str) -> list[str]:
        """Return the problems that `node` last found as a standby of `hierarchy`."""
        return self._by_node.get(node, {}).get(hierarchy, [])

    def publish(self, problems: dict[str, list[str]]) -> None:
        """Replace this node's problems, and have `run` send them to the peers."""
        self._by_node[self._node.state.me] = {
            hierarchy: [text[:MAX_PROBLEM_CHARS] for text in texts[:MAX_PROBLEMS]]
            for hierarchy, texts in problems.items()
            if texts
        }
        self._checked.set()

    async def run(self) -> None:
        """Send this node's problems to the peers after each check, until cancelled."""
        while True:
            await self._checked.wait()
            self._checked.clear()
            state = self._node.state
            peers = [name for name, peer in state.peers.items() if peer.vocabulary >= TAKEOVER_NEEDS_VERSION]
            await self._rpc.call_all(peers, ANNOUNCE, _Announcement(state.me, self._by_node[state.me]))

    async def _handle_announcement(self, announcement: _Announcement) -> None:
        if announcement.node in self._node.state.peers:
            self._by_node[announcement.node] = announcement.problems
