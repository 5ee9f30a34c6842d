"""Joint restart of a voter and the owners that depend on its vote, in clusters with an older release.

An owner normally pins its hierarchies when it needs a stopping voter (`agent.core.policy.departure`). An
older owner cannot, and an older voter does not wait for it. However, hierarchies that a stopping agent leaves
running with the consent of a majority (unattended hierarchies) need no lease. Each owner therefore obtains
that consent and restarts its agent together with the voter.

Invariants:
- The voter first obtains consent for its own hierarchies. It then keeps voting until every owner has consent,
  for at most `RESPONSE_TIMEOUT_S`.
- An owner's agent keeps voting, for the sake of other owners, until the voter has stopped. It then stops
  immediately, before the restarted voter can rely on it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from enum import Enum
from functools import partial
from typing import Protocol, TypeVar

from agent.comm.rpc import EMPTY, TEXT, Codec, Method, PeerUnavailableError
from agent.core.context import NodeContext
from agent.core.effects import Kind, Severity
from agent.core.enums import PeerStanding, Quorum
from agent.core.ids import HierarchyId, NodeId
from agent.core.phrases import message
from agent.core.policy.vote_count import count_votes
from agent.core.protocol_version import DEPARTURE_VERSION
from agent.runtime.context import ServiceContext
from agent.runtime.driver import SHUTDOWN_CONSENT_TIMEOUT_S
from agent.runtime.result import Rejection

RESPONSE_TIMEOUT_S = SHUTDOWN_CONSENT_TIMEOUT_S + 1.0
FOLLOW_TIMEOUT_S = RESPONSE_TIMEOUT_S + 1.0  # the longest time that an owner waits for the voter to stop
POLL_INTERVAL_S = 0.02

Response = TypeVar("Response")


class VoteNeed(Enum):
    """Whether an owner depends on a voter's vote. The values are the wire format."""

    SPARES_IT = b"spares it"
    NEEDS_IT = b"needs it"
    CANT_STOP = b"needs it, and can't stop"


# The request of both methods is the voter's name.
NEED = Method("need-vote", TEXT, Codec[VoteNeed](lambda need: need.value, VoteNeed), RESPONSE_TIMEOUT_S)
STOP = Method("stop-with", TEXT, EMPTY, RESPONSE_TIMEOUT_S)


class Shutdown(Protocol):
    """The capability to stop this node's agent. Applications keep running."""

    def stop(self) -> None:
        """Stop the agent."""

    def stop_with_others(self, before_goodbye: Callable[[], Awaitable[None]]) -> None:
        """Stop the agent, but keep voting until `before_goodbye` returns."""


class JointRestart:
    """Both roles of a joint restart: the voter that initiates it and the owner that follows."""

    def __init__(self, context: ServiceContext, node_context: NodeContext, shutdown: Shutdown) -> None:
        self._context, self._node_context, self._shutdown = context, node_context, shutdown
        self.follows: NodeId | None = None  # the voter whose restart this agent has joined
        self.has_failed = False  # whether an owner failed to confirm that it stops with this agent
        self._has_consent = asyncio.Event()
        context.rpc.register(NEED, self._handle_need_request)
        context.rpc.register(STOP, self._handle_stop_request)

    async def stop(self) -> Rejection | None:
        """Stop this agent, together with the owners' agents if an older owner needs this node's vote.

        Return None if the shutdown has started, or the reason why it must wait.
        """
        node_context = self._node_context
        is_voter = node_context.state.cluster.quorum is Quorum.MAJORITY
        owners = [
            peer for peer in _alive_peers(node_context) if is_voter and _owned_hierarchies(node_context, peer)
        ]
        try:
            needs = await self._call_all(owners, NEED)
        except PeerUnavailableError as error:
            return Rejection(message("may-need-vote", why=str(error)))
        if unable := [peer for peer in owners if needs[peer] is VoteNeed.CANT_STOP]:
            return Rejection(message("needs-vote", node=unable[0]))
        # If one owner restarts, more than one vote is missing, so all owners must restart.
        older = [peer for peer in owners if node_context.state.peers[peer].vocabulary < DEPARTURE_VERSION]
        if any(needs[peer] is VoteNeed.NEEDS_IT for peer in older):
            self._shutdown.stop_with_others(partial(self._stop_owners, owners))
        else:
            self._shutdown.stop()
        return None

    async def _stop_owners(self, owners: list[NodeId]) -> None:
        """Request that the agents of `owners` stop with this one. Raise an alarm if any does not confirm."""
        try:
            await self._call_all(owners, STOP)
        except PeerUnavailableError as error:
            self.has_failed = True
            self._context.emit(Kind.UNGUARDED, Severity.ALARM, message("may-need-vote", why=str(error)))

    async def _call_all(
        self, peers: Iterable[NodeId], method: Method[str, Response]
    ) -> dict[NodeId, Response]:
        """Call `method` on all `peers`. Raise PeerUnavailableError unless every one of them responds."""
        replies, failures = await self._context.rpc.call_all(peers, method, self._context.me)
        if failures:
            raise PeerUnavailableError(
                "; ".join(sorted(f"{peer}: {failure}" for peer, failure in failures.items()))
            )
        return replies

    async def _handle_need_request(self, voter: str) -> VoteNeed:
        return vote_need(self._node_context, NodeId(voter))

    async def _handle_stop_request(self, name: str) -> None:
        """Handle a voter's request to stop this agent, and respond once a majority has consented.

        An agent that does not obtain consent stops without responding.
        """
        voter = NodeId(name)
        if self.follows is None and voter in self._node_context.state.peers:
            self.follows = voter
            self._context.emit(Kind.CONFIG_LOADED, Severity.INFO, message("restarts-with", node=voter))
            self._shutdown.stop_with_others(partial(self._wait_for_voter, voter))
        await self._has_consent.wait()

    async def _wait_for_voter(self, voter: NodeId) -> None:
        """Keep this agent voting until `voter` has stopped or restarted, for at most `FOLLOW_TIMEOUT_S`."""
        self._has_consent.set()
        peer = self._node_context.state.peers[voter]
        incarnation = peer.incarnation
        with suppress(TimeoutError):
            async with asyncio.timeout(FOLLOW_TIMEOUT_S):
                while peer.standing is PeerStanding.ALIVE and peer.incarnation == incarnation:  # noqa: ASYNC110 (the core's state has no event to await)
                    await asyncio.sleep(POLL_INTERVAL_S)


def vote_need(node_context: NodeContext, voter: NodeId) -> VoteNeed:
    """Return whether this node needs the vote of `voter` to keep quorum for the hierarchies that it owns.

    If it does, the result also shows whether this agent is able to join a restart.
    """
    state = node_context.state
    if all(
        count_votes(node_context, state.stepped_at, without=[voter], hierarchy=name).has_quorum
        for name in _owned_hierarchies(node_context, state.me)
    ):
        return VoteNeed.SPARES_IT
    cannot_stop = state.ownership.store_failed or state.stopping or state.departing
    return VoteNeed.CANT_STOP if cannot_stop else VoteNeed.NEEDS_IT


def _owned_hierarchies(node_context: NodeContext, node: NodeId) -> list[HierarchyId]:
    specs = (spec for spec in node_context.state.cluster.hierarchies if spec.resources)
    return [spec.name for spec in specs if node_context.authority.register(spec.name).owner == node]


def _alive_peers(node_context: NodeContext) -> list[NodeId]:
    return [name for name, peer in node_context.state.peers.items() if peer.standing is PeerStanding.ALIVE]
