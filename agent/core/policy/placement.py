"""Whose turn it is to run a hierarchy that nobody runs.

The same rules on every node, over what each sees; a node acts on them only for itself. In order:
held stays held; a living owner keeps it; whom a release named; the last owner; a node on which it
already runs; priority. Those who aren't first wait one `dead_after` for each that is before them,
so that a first that never takes it can't keep it down. That time counts from when the first can get votes.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from agent.core.blocker import Blocker
from agent.core.enums import PeerStanding, Reason
from agent.core.ids import Instant, NodeId, later
from agent.core.messages import HierarchyReport, Register
from agent.core.model import Hierarchy

WHY_AWAY: dict[PeerStanding | None, str] = {
    PeerStanding.NEVER_HEARD: "it was never heard",
    PeerStanding.LOST: "it is lost",
    PeerStanding.LEFT: "its agent was stopped",
}
UNREPORTED = "it hasn't reported yet"


@dataclass(frozen=True, kw_only=True)
class Candidate:
    """One node that may run the hierarchy, as seen from here."""

    node: NodeId
    standing: PeerStanding | None  # None: this node itself
    why_not: str  # why it couldn't take it over; "" if it could
    runs_some: bool = False  # resources of it are in service there though nobody owns it

    @property
    def fit(self) -> bool:
        """By its own account."""
        return not self.why_not

    @property
    def can_take(self) -> bool:
        """That, and alive as far as this node knows."""
        return self.fit and self.standing in (None, PeerStanding.ALIVE)


@dataclass(frozen=True, kw_only=True)
class PlacementView:
    """What the decision rests on."""

    me: NodeId
    at: Instant
    hierarchy: Hierarchy
    register: Register
    candidates: tuple[Candidate, ...]  # by priority
    owner_standing: PeerStanding | None  # None: no owner, or this node
    grace_until: Instant | None  # until when peers' word on it is waited for; None: it isn't any more
    free_since: Instant  # since when this node could take it, were it its turn
    votes_free_at: Instant  # agents that have just started vote for nobody until then
    patience_ms: int


def why_not_ours(view: PlacementView) -> Blocker | None:
    """Why this node leaves it alone; None: it is this node's to take."""
    register = view.register
    if register.held:
        return Blocker(Reason.HELD)
    if register.owner == view.me:  # owned but not held: the change is on its way
        return Blocker(Reason.OWNER_RUNS_IT)
    if register.owner is not None:
        wait = why_it_stands(register, view.owner_standing, view.grace_until)
        if wait is not None:
            return wait
    if view.me not in [each.node for each in view.candidates if each.fit]:
        return Blocker(Reason.NOT_FIT)
    if view.grace_until is not None and register.successor != view.me:
        return Blocker(Reason.WAITING, until=view.grace_until)
    if register.term == 0 and view.at < view.votes_free_at:  # nor have all said by then that they are fit
        return Blocker(Reason.WAITING, until=view.votes_free_at)
    position = [each.node for each in ranked(view)].index(view.me)
    turn_at = later(max(view.free_since, view.votes_free_at), position * view.patience_ms)
    return Blocker(Reason.NOT_FIRST, until=turn_at) if position and view.at < turn_at else None


def why(view: PlacementView) -> Reason:
    """Why it is this node's."""
    if view.register.owner is not None:
        return Reason.OWNER_LOST
    if view.register.successor == view.me:
        return Reason.HANDED_OVER
    if view.register.term == 0:
        return Reason.FIRST_START
    return Reason.LAST_OWNER if view.register.previous == view.me else Reason.RELEASED


def ranked(view: PlacementView) -> list[Candidate]:
    """The fit and present candidates, the one who should run it first."""
    register, order = view.register, view.hierarchy.nodes

    def key(each: Candidate) -> tuple[bool, bool, bool, int]:
        return (
            each.node != register.successor,
            register.successor is not None or each.node != register.previous,
            not each.runs_some,
            order.index(each.node),
        )

    return sorted((each for each in view.candidates if each.can_take), key=key)


def why_it_stands(
    register: Register, owner: PeerStanding | None, grace_until: Instant | None
) -> Blocker | None:
    """Why a hierarchy is left to its owner; None only where that certainly can't be waited for."""
    if register.unattended:
        return Blocker(Reason.OWNER_LEFT)
    match owner:
        case PeerStanding.LOST:
            return None
        case PeerStanding.LEFT:
            return Blocker(Reason.OWNER_LEFT)
        case PeerStanding.NEVER_HEARD:
            return Blocker(Reason.WAITING, until=grace_until) if grace_until is not None else None
        case _:
            return Blocker(Reason.OWNER_RUNS_IT)


def why_not_on(report: HierarchyReport | None) -> str:
    """What a node's own report says against its taking the hierarchy."""
    if report is None:
        return UNREPORTED
    return "" if report.eligible else report.why_not or "it can't"


def no_answer(node: NodeId, standing: PeerStanding | None) -> str:
    """Why a peer that isn't alive can't be asked."""
    return f"{node} doesn't answer: {WHY_AWAY[standing]}"


def why_nobody(candidates: Iterable[Candidate]) -> str:
    """Why none of the other nodes takes it: in words for an operator."""
    others = [each for each in candidates if each.standing is not None]
    reasons = ", ".join(f"{each.node}: {WHY_AWAY.get(each.standing, each.why_not)}" for each in others)
    return f"no other node can take it ({reasons})" if others else "the hierarchy has no other node"
