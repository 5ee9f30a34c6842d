"""An agent whose vote an owner needs doesn't restart alone: the owners' agents restart with it.

A restart may take longer than a grant lasts, and an owner without a majority fences itself. But what an agent
leaves running, with a majority's consent, needs no grants. Keeps:
- the voter gets that consent for its own services first, and votes until every owner has it, at most
  for `ANSWER_S`;
- an owner's agent votes until the voter has ended, for other owners; then it ends at once, before the voter's
  next agent can count on it.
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
STAY_S = ANSWER_S + 1.0  # for the voter to have all answers
LOOK_S = 0.02

Response = TypeVar("Response")


class VoteNeed(Enum):
    """Whether an owner depends on a voter's vote. The values are the wire format."""

    SPARES_IT = b"spares it"
    NEEDS_IT = b"needs it"
    CANT_STOP = b"needs it, and can't stop"


# Each request is the voter's name.
NEED = Method("need-vote", TEXT, Codec[VoteNeed](lambda need: need.value, VoteNeed), ANSWER_S)
STOP = Method("stop-with", TEXT, EMPTY, ANSWER_S)


class Shutdown(Protocol):
    """The capability to stop this node's agent. Applications keep running."""

    def stop(self) -> None:
        """Stop the agent."""

    def stop_with_others(self, before_goodbye: Callable[[], Awaitable[None]]) -> None:
        """Stop the agent, but keep voting until `before_goodbye` returns."""


class JointRestart:
    """Of one agent, as a voter and as an owner."""

    def __init__(self, context: ServiceContext, parts: NodeContext, shutdown: Shutdown) -> None:
        self._context, self._parts, self._shutdown = context, parts, shutdown
        self.follows: NodeId | None = None  # the voter for which this agent restarts
        self.has_failed = False  # an owner that was to end with this agent didn't answer
        self._has_consent = asyncio.Event()
        context.rpc.register(NEED, self._tell_need)
        context.rpc.register(STOP, self._follow)

    async def stop(self) -> Rejection | None:
        """End this agent, and those that must end with it; or say for what that waits."""
        parts = self._parts
        is_voter = parts.state.cluster.quorum is Quorum.MAJORITY
        owners = [peer for peer in _alive(parts) if is_voter and _owned(parts, peer)]
        try:
            needs = await self._ask(owners, NEED)
        except PeerUnavailableError as silent:
            return Rejection(say("may-need-vote", why=str(silent)))
        if unable := [peer for peer in owners if needs[peer] is VoteNeed.CANT_STOP]:
            return Rejection(say("needs-vote", node=unable[0]))
        if VoteNeed.NEEDS_IT in needs.values():  # all of them, for more than one vote is away then
            self._shutdown.stop_with_others(partial(self._take_along, owners))
        else:
            self._shutdown.stop()
        return None

    async def _take_along(self, owners: list[NodeId]) -> None:
        try:
            await self._ask(owners, STOP)
        except PeerUnavailableError as silent:
            self.has_failed = True
            self._context.emit(Kind.UNGUARDED, Severity.ALARM, say("may-need-vote", why=str(silent)))

    async def _ask(self, peers: Iterable[NodeId], method: Method[str, Response]) -> dict[NodeId, Response]:
        """Call all `peers`. Raise Silent unless each of them replies."""
        replies, failures = await self._context.rpc.call_all(peers, method, self._context.me)
        if failures:
            raise PeerUnavailableError(
                "; ".join(sorted(f"{peer}: {failure}" for peer, failure in failures.items()))
            )
        return replies

    async def _tell_need(self, voter: str) -> VoteNeed:
        return need_of(self._parts, NodeId(voter))

    async def _follow(self, name: str) -> None:
        """Answers when it has the consent; an agent that gets none ends without an answer."""
        voter = NodeId(name)
        if self.follows is None and voter in self._parts.state.peers:
            self.follows = voter
            self._context.emit(Kind.CONFIG_LOADED, Severity.INFO, say("restarts-with", node=voter))
            self._shutdown.stop_with_others(partial(self._stay_for, voter))
        await self._has_consent.wait()

    async def _stay_for(self, voter: NodeId) -> None:
        self._has_consent.set()
        peer = self._parts.state.peers[voter]
        life = peer.incarnation
        with suppress(TimeoutError):
            async with asyncio.timeout(STAY_S):
                while peer.standing is PeerStanding.ALIVE and peer.incarnation == life:  # noqa: ASYNC110 (the core's state)
                    await asyncio.sleep(LOOK_S)


def need_of(parts: NodeContext, voter: NodeId) -> VoteNeed:
    """Does all that this node owns keep a majority without that vote?"""
    state = parts.state
    if all(2 * _votes_without(parts, name, voter) > state.cluster.voters for name in _owned(parts, state.me)):
        return VoteNeed.SPARES_IT
    cannot_stop = state.ownership.store_failed or state.stopping or state.departing
    return VoteNeed.CANT_STOP if cannot_stop else VoteNeed.NEEDS_IT


def _owned(parts: NodeContext, node: NodeId) -> list[HierarchyId]:
    specs = (spec for spec in parts.state.cluster.hierarchies if spec.resources)
    return [spec.name for spec in specs if parts.authority.register(spec.name).owner == node]


def _votes_without(parts: NodeContext, name: HierarchyId, voter: NodeId) -> int:
    state = parts.state
    reports = (parts.reported(peer, name) for peer in _alive(parts) if peer != voter)
    votes = (each.stance.vote for each in reports if each is not None and each.stance is not None)
    of_peers = sum(each is not None and each.candidate == state.me for each in votes)
    return 1 + of_peers + (state.cluster.arbiter and name not in arbiter_troubles(state))


def _alive(parts: NodeContext) -> list[NodeId]:
    return [name for name, peer in parts.state.peers.items() if peer.standing is PeerStanding.ALIVE]
