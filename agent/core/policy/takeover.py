"""Whether this node takes a hierarchy that nobody runs; if not, why, and what it does about that.

One sequence of questions, in this order. The first that isn't answered with yes is why it doesn't run here:

    held, owner, fit, heard, turn    whose it should be (`placement`)
    maintenance, isolated, confirmed, fenced    what comes before a takeover (`gates`)
    votes, promised                  who must agree (`authority`)

An operator who asks for it here needs no turn, no outside and no confirmation. Once it is won, a lost owner
that must be fenced first still holds up its start (`gates.lacks_evidence`).
"""

from __future__ import annotations

from dataclasses import dataclass

from agent.core.blocker import Blocker
from agent.core.context import NodeContext
from agent.core.effects import Effect, Kind, Severity, notify
from agent.core.enums import PeerStanding, Quorum, Reason
from agent.core.ids import NEVER, HierarchyId, Instant, NodeId, later
from agent.core.phrases import say
from agent.core.policy import maintenance, preconditions
from agent.core.policy.eligibility import candidates, trust, why_not_fit
from agent.core.policy.placement import PlacementView, why, why_not_ours
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import Candidacy

# Told to people and peers: the others are no wait of this node's, but how things should be.
WAITS = (
    *(Reason.MAINTENANCE, Reason.ISOLATED, Reason.CONFIRMING, Reason.FENCING),
    *(Reason.VOTES, Reason.UNREACHED, Reason.ARBITER_BOUND, Reason.PROMISED),
)


@dataclass(frozen=True)
class TakeoverDecision:
    """What there is to say about this node and a hierarchy."""

    reason: Reason  # why it would take it
    wait: Blocker | None  # what keeps it from that; None: nothing
    free_since: Instant | None  # since when it could, were it its turn


def look(parts: NodeContext, name: HierarchyId, at: Instant) -> TakeoverDecision:
    """Ask the questions; changes nothing."""
    view, is_wanted = _view(parts, name, at), _is_wanted(parts, name, at)
    wait = why_not_ours(view)
    if wait is not None:
        parts.deadlines.passed(wait.until, at)  # so that a step is due then
    is_in_line = wait is None or wait.reason is Reason.NOT_FIRST
    is_in_line = is_in_line and not parts.machines[name].life.hands_off  # whose end everybody hears at once
    free_since = view.free_since if is_in_line else None
    if wait is not None and not is_wanted:
        return TakeoverDecision(wait.reason, wait, free_since)
    reason = Reason.ASKED if is_wanted else why(view)
    wait = preconditions.why_not(parts, name, reason, at) or parts.authority.why_not(name, at)
    return TakeoverDecision(reason, wait, free_since)


def go_on(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect]:
    """Take it, or do what ends the wait."""
    name, owner = machine.spec.name, parts.authority.register(machine.spec.name).owner
    if owner is not None and parts.standing_of(owner) is PeerStanding.ALIVE:
        machine.life.candidacy = Candidacy()
        return []  # what `look` would find; asked here because it is so almost always
    effects = preconditions.answer_in_time(parts, name, at)
    outlook, candidacy = look(parts, name, at), machine.life.candidacy
    reason, wait, candidacy.free_since = outlook.reason, outlook.wait, outlook.free_since
    waits_for = wait.reason if wait is not None and wait.reason in WAITS else None
    is_news = waits_for is Reason.MAINTENANCE is not candidacy.waits_for
    if is_news and not maintenance.stops(parts.state, name):
        effects.append(maintenance.leaves(name, owner, at))
    candidacy.waits_for = waits_for
    if wait is not None and not wait.is_for_votes:
        return effects + preconditions.work_on(parts, name, wait.reason, at)
    effects += parts.authority.seek(name, at, trust(parts, name, at))  # which looks after votes that lack
    if wait is not None:
        return effects
    text = say("taking", why=say(f"reason-{reason.word}"))
    told = notify(at, Kind.OWNERSHIP_SOUGHT, Severity.INFO, text, hierarchy=name, peer=owner, reason=reason)
    return [*effects, told]


def _is_wanted(parts: NodeContext, name: HierarchyId, at: Instant) -> bool:
    """Did an operator ask for it here, and nothing has answered that yet, nor would forbid it now?"""
    until = parts.machines[name].life.candidacy.wanted_until
    if (
        until is None
        or parts.deadlines.passed(until, at)
        or preconditions.may_still_run(parts, name) is not None
    ):
        return False
    return not why_not_fit(parts, name, at)


def _view(parts: NodeContext, name: HierarchyId, at: Instant) -> PlacementView:
    """What `placement` judges by."""
    register, life = parts.authority.register(name), parts.machines[name].life
    owner, free_since = register.owner, life.candidacy.free_since
    cluster, settled_at = parts.state.cluster, life.settled_at if life.settled_at is not None else at
    # The longest, so that nodes whose files differ count their turns from the same moment.
    runs_ms = max([cluster.runs_ms, *[peer.runs_ms for peer in parts.state.peers.values()]])
    return PlacementView(
        me=parts.state.me,
        at=at,
        hierarchy=parts.machines[name].spec,
        register=register,
        candidates=candidates(parts, name, at),
        owner_standing=_owner_standing(parts, owner, life.told_at, at) if owner is not None else None,
        grace_until=parts.grace_until(name),
        free_since=free_since if free_since is not None else at,
        votes_free_at=later(settled_at, runs_ms) if cluster.quorum is Quorum.MAJORITY else NEVER,
        patience_ms=cluster.heartbeat.dead_after_ms,
    )


def _owner_standing(parts: NodeContext, owner: NodeId, told_at: Instant, at: Instant) -> PeerStanding | None:
    """An owner of which others tell since it was lost lives: it has `dead_after` to be heard here too."""
    peer = parts.state.peers.get(owner)
    if peer is None or peer.standing is not PeerStanding.LOST or told_at <= peer.since:
        return parts.standing_of(owner)
    until = Instant(told_at + parts.state.cluster.heartbeat.dead_after_ms)
    return PeerStanding.LOST if parts.deadlines.passed(until, at) else PeerStanding.ALIVE
