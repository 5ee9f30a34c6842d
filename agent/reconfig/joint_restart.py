"""Joint restart of a voter and the owners that depend on its vote.

A restart can outlast a lease, and an owner that loses quorum self-fences. However, hierarchies that a
stopping agent leaves running with the consent of a majority (unattended hierarchies) need no lease. Each
owner therefore obtains that consent and restarts its agent together with the voter.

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
from agent.core.phrases import say
from agent.core.reporting import arbiter_troubles
from agent.runtime.context import ServiceContext
from agent.runtime.driver import AGREE_LIMIT_S
from agent.runtime.result import Rejection

ANSWER_S = AGREE_LIMIT_S + 1.0
STAY_S = ANSWER_S + 1.0  # the longest time that an owner waits for the voter to stop
LOOK_S = 0.02

Response = TypeVar("Response")


class VoteNeed(Enum):
    """Whether an owner depends on a voter's vote. The values are the wire format."""

    SPARES_IT = b"spares it"
    NEEDS_IT = b"needs it"
    CANT_STOP = b"needs it, and can't stop"


# The request of both methods is the voter's name.
NEED = Method("need-vote", TEXT, Codec[VoteNeed](lambda need: need.value, VoteNeed), ANSWER_S)
STOP = Method("stop-with", TEXT, EMPTY, ANSWER_S)


class Shutdown(Protocol):
    """The capability to stop this node's agent. Applications keep running."""

    def stop(self) -> None:
        """Stop the agent."""

    def stop_with_others(self, before_goodbye: Callable[[], Awaitable[None]]) -> None:
        """Stop the agent, but keep voting until `before_goodbye` returns."""


class JointRestart:
    """Both roles of a joint restart: the voter that initiates it and the owner that follows."""

    def __init__(self, context: ServiceContext, parts: NodeContext, shutdown: Shutdown) -> None:
        self._context, self._parts, self._shutdown = context, parts, shutdown
        self.follows: NodeId | None = None  # the voter whose restart this agent has joined
        self.has_failed = False  # whether an owner failed to confirm that it stops with this agent
        self._has_consent = asyncio.Event()
        context.rpc.register(NEED, self._tell_need)
        context.rpc.register(STOP, self._follow)

    async def stop(self) -> Rejection | None:
        """Stop this agent, together with the owners' agents if any owner depends on this node's vote.

        Return None if the shutdown has started, or the reason why it must wait.
        """
        parts = self._parts
        is_voter = parts.state.cluster.quorum is Quorum.MAJORITY
        owners = [peer for peer in _alive(parts) if is_voter and _owned(parts, peer)]
        try:
            needs = await self._ask(owners, NEED)
        except PeerUnavailableError as error:
            return Rejection(say("may-need-vote", why=str(error)))
        if unable := [peer for peer in owners if needs[peer] is VoteNeed.CANT_STOP]:
            return Rejection(say("needs-vote", node=unable[0]))
        # If one owner restarts, more than one vote is missing, so all owners must restart.
        if VoteNeed.NEEDS_IT in needs.values():
            self._shutdown.stop_with_others(partial(self._take_along, owners))
        else:
            self._shutdown.stop()
        return None

    async def _take_along(self, owners: list[NodeId]) -> None:
        """Request that the agents of `owners` stop with this one. Raise an alarm if any does not confirm."""
        try:
            await self._ask(owners, STOP)
        except PeerUnavailableError as error:
            self.has_failed = True
            self._context.emit(Kind.UNGUARDED, Severity.ALARM, say("may-need-vote", why=str(error)))

    async def _ask(self, peers: Iterable[NodeId], method: Method[str, Response]) -> dict[NodeId, Response]:
        """Call `method` on all `peers`. Raise PeerUnavailableError unless every one of them responds."""
        replies, failures = await self._context.rpc.call_all(peers, method, self._context.me)
        if failures:
            raise PeerUnavailableError(
                "; ".join(sorted(f"{peer}: {failure}" for peer, failure in failures.items()))
            )
        return replies

    async def _tell_need(self, voter: str) -> VoteNeed:
        return need_of(self._parts, NodeId(voter))

    async def _follow(self, name: str) -> None:
        """Handle a voter's request to stop this agent, and respond once a majority has consented.

        An agent that does not obtain consent stops without responding.
        """
        voter = NodeId(name)
        if self.follows is None and voter in self._parts.state.peers:
            self.follows = voter
            self._context.emit(Kind.CONFIG_LOADED, Severity.INFO, say("restarts-with", node=voter))
            self._shutdown.stop_with_others(partial(self._stay_for, voter))
        await self._has_consent.wait()

    async def _stay_for(self, voter: NodeId) -> None:
        """Keep this agent voting until `voter` has stopped or restarted, for at most `FOLLOW_TIMEOUT_S`."""
        self._has_consent.set()
        peer = self._parts.state.peers[voter]
        incarnation = peer.incarnation
        with suppress(TimeoutError):
            async with asyncio.timeout(STAY_S):
                while peer.standing is PeerStanding.ALIVE and peer.incarnation == incarnation:  # noqa: ASYNC110 (the core's state has no event to await)
                    await asyncio.sleep(LOOK_S)


def need_of(parts: NodeContext, voter: NodeId) -> VoteNeed:
    """Return whether this node needs the vote of `voter` to keep quorum for the hierarchies that it owns.

    If it does, the result also shows whether this agent is able to join a restart.
    """
    state = parts.state
    if all(2 * _votes_without(parts, name, voter) > state.cluster.voters for name in _owned(parts, state.me)):
        return VoteNeed.SPARES_IT
    cannot_stop = state.ownership.store_failed or state.stopping or state.departing
    return VoteNeed.CANT_STOP if cannot_stop else VoteNeed.NEEDS_IT


def _owned(parts: NodeContext, node: NodeId) -> list[HierarchyId]:
    specs = (spec for spec in parts.state.cluster.hierarchies if spec.resources)
    return [spec.name for spec in specs if parts.authority.register(spec.name).owner == node]


def _votes_without(parts: NodeContext, name: HierarchyId, voter: NodeId) -> int:
    """Count the votes that this node holds for a hierarchy, including its own and excluding `voter`'s."""
    state = parts.state
    reports = (parts.reported(peer, name) for peer in _alive(parts) if peer != voter)
    votes = (report.stance.vote for report in reports if report is not None and report.stance is not None)
    peer_votes = sum(vote is not None and vote.candidate == state.me for vote in votes)
    return 1 + peer_votes + (state.cluster.arbiter and name not in arbiter_troubles(state))


def _alive(parts: NodeContext) -> list[NodeId]:
    return [name for name, peer in parts.state.peers.items() if peer.standing is PeerStanding.ALIVE]
