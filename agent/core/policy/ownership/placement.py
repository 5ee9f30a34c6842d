"""Placement rules that decide which node should start a hierarchy that is not running anywhere.

Every node applies the same rules to its own view of the cluster, and acts only for itself. A hierarchy that
is held out of service stays stopped, and a live owner keeps its hierarchy. Otherwise the eligible nodes are
ranked by the criteria in `policy.moves.move_rules`.

A node waits one `dead_after` for each node ranked before it, so that a preferred node that never takes over
cannot keep the hierarchy down. The wait starts when the first node is able to obtain votes. It is longer in a
cluster with more hierarchies than a node campaigns for at once (`campaign_rounds`).
"""

from collections.abc import Iterable
from dataclasses import dataclass

from agent.core.blocker import Blocker
from agent.core.enums import PeerStanding, ReadinessState, Reason
from agent.core.ids import Instant, NodeId, later
from agent.core.messages import HierarchyReport, Register
from agent.core.model import Hierarchy
from agent.core.policy.moves.move_rules import RULES, Cause, Criterion
from agent.core.text.ineligibility import describe
from agent.core.text.phrases import Phrase, message

UNREACHABLE_PHRASES: dict[PeerStanding | None, Phrase] = {
    PeerStanding.NEVER_HEARD: message("unfit-never-heard"),
    PeerStanding.LOST: message("unfit-lost"),
    PeerStanding.LEFT: message("unfit-left"),
}
UNREACHABLE_REASONS = {status: describe(phrase) for status, phrase in UNREACHABLE_PHRASES.items()}
UNREPORTED = describe(message("unfit-unreported"))
# A node that has no result yet is not at a disadvantage.
_READINESS_PENALTIES = {
    None: 0,
    ReadinessState.READY: 0,
    ReadinessState.UNKNOWN: 1,
    ReadinessState.NOT_READY: 2,
}


@dataclass(frozen=True, kw_only=True)
class Candidate:
    """A node that is configured to run the hierarchy, with its last known liveness and eligibility."""

    node: NodeId
    peer_status: PeerStanding | None  # None for this node itself.
    ineligibility_reason: str  # Why the node cannot take over; empty if it is eligible.
    has_active_resources: bool = (
        False  # Whether some of the hierarchy's resources are in service on the node.
    )
    avoided: int = 0  # The number of hierarchies in `avoid` that the node runs or is about to run.
    reach: int = 0  # How many more network targets the node reaches than the owner; 0 if that is unknown.
    readiness: ReadinessState | None = None
    is_unsupported: bool = False  # See `peer_versions`.

    @property
    def is_eligible(self) -> bool:
        """Return whether the node considers itself eligible to take over the hierarchy."""
        return not self.ineligibility_reason

    @property
    def can_take_over(self) -> bool:
        """Return whether the node is eligible and, as far as this node knows, alive."""
        return self.is_eligible and self.peer_status in (None, PeerStanding.ALIVE)


@dataclass(frozen=True, kw_only=True)
class PlacementView:
    """The inputs of one node's placement decision for one hierarchy."""

    me: NodeId
    at: Instant
    hierarchy: Hierarchy
    register: Register
    candidates: tuple[Candidate, ...]  # In priority order.
    owner_status: PeerStanding | None  # None if there is no owner, or this node is the owner.
    grace_until: Instant | None  # End of the startup wait for the peers' reports; None once the wait is over.
    free_since: Instant  # Since when this node has been waiting only for its turn.
    votes_free_at: Instant  # Until this time, agents that have just started vote for no new candidate.
    turn_delay_ms: int  # The wait for each node that is ranked before this node.
    cause: Cause = Cause.PLACEMENT


def placement_blocker(view: PlacementView) -> Blocker | None:
    """Return the placement rule that keeps this node from taking over the hierarchy now, or None."""
    register = view.register
    if register.held:
        return Blocker(Reason.HELD)
    if register.owner == view.me:  # The register names this node, whose authority is still changing.
        return Blocker(Reason.OWNER_RUNS_IT)
    if register.owner is not None:
        blocker = owner_blocker(register, view.owner_status, view.grace_until)
        if blocker is not None:
            return blocker
    if view.me not in [candidate.node for candidate in view.candidates if candidate.is_eligible]:
        return Blocker(Reason.NOT_FIT)
    if view.grace_until is not None and register.successor != view.me:
        return Blocker(Reason.WAITING, until=view.grace_until)
    # Before the first start, also give all nodes the time to report that they are eligible.
    if register.term == 0 and view.at < view.votes_free_at:
        return Blocker(Reason.WAITING, until=view.votes_free_at)
    ranked = rank_candidates(view.hierarchy, register, view.candidates, view.cause)
    position = [candidate.node for candidate in ranked].index(view.me)
    turn_at = later(max(view.free_since, view.votes_free_at), position * view.turn_delay_ms)
    return Blocker(Reason.NOT_FIRST, until=turn_at) if position and view.at < turn_at else None


def takeover_reason(view: PlacementView) -> Reason:
    """Return the reason for which this node takes over the hierarchy, such as a lost owner or a handover."""
    if view.register.owner is not None:
        return Reason.OWNER_LOST
    if view.register.successor == view.me:
        return Reason.HANDED_OVER
    if view.register.term == 0:
        return Reason.FIRST_START
    return Reason.LAST_OWNER if view.register.previous == view.me else Reason.RELEASED


def rank_candidates(
    hierarchy: Hierarchy, register: Register, candidates: Iterable[Candidate], cause: Cause = Cause.PLACEMENT
) -> list[Candidate]:
    """Return the live, eligible candidates, starting with the node that should run the hierarchy."""
    rule = RULES[cause]
    criteria = rule.criteria

    def key(candidate: Candidate) -> list[int]:
        is_active = candidate.has_active_resources and Criterion.ACTIVE in criteria
        penalties: dict[Criterion, int] = {
            Criterion.SUCCESSOR: candidate.node != register.successor,
            Criterion.REACH: -candidate.reach,
            Criterion.READINESS: 0 if is_active else _READINESS_PENALTIES[candidate.readiness],
            Criterion.AVOIDANCE: 0 if is_active else candidate.avoided,
            Criterion.LAST_OWNER: register.successor is not None or candidate.node != register.previous,
            Criterion.ACTIVE: not is_active,
        }
        return [*[penalties[criterion] for criterion in criteria], hierarchy.rank(candidate.node)]

    eligible = [
        candidate
        for candidate in candidates
        if candidate.can_take_over and not (rule.is_optional and candidate.is_unsupported)
    ]
    return sorted(eligible, key=key) if len(eligible) > 1 else eligible


def owner_blocker(
    register: Register, owner_status: PeerStanding | None, grace_until: Instant | None
) -> Blocker | None:
    """Return the reason to leave the hierarchy with its current owner, or None if a takeover may proceed.

    A takeover may proceed only if the owner is lost, or was never seen during the startup grace period, and
    did not leave the hierarchy running unattended.
    """
    if register.unattended:
        return Blocker(Reason.OWNER_LEFT)
    match owner_status:
        case PeerStanding.LOST:
            return None
        case PeerStanding.LEFT:
            return Blocker(Reason.OWNER_LEFT)
        case PeerStanding.NEVER_HEARD:
            return Blocker(Reason.WAITING, until=grace_until) if grace_until is not None else None
        case _:
            return Blocker(Reason.OWNER_RUNS_IT)


def reported_ineligibility(report: HierarchyReport | None) -> str:
    """Return the reason why a peer cannot take over according to its own report, or "" if it is eligible."""
    if report is None:
        return UNREPORTED
    return "" if report.eligible else report.why_not or "the node is not eligible"


def describe_unreachable(node: NodeId, peer_status: PeerStanding | None) -> str:
    """Return a message that says why a peer that is not alive cannot be reached."""
    return f"{node} is unreachable: {UNREACHABLE_REASONS[peer_status]}"


def describe_no_successor(candidates: Iterable[Candidate]) -> str:
    """Return a message for the operator that lists why each other node cannot take over the hierarchy."""
    others = [candidate for candidate in candidates if candidate.peer_status is not None]
    reasons = ", ".join(
        f"{peer.node}: {UNREACHABLE_REASONS.get(peer.peer_status, peer.ineligibility_reason)}"
        for peer in others
    )
    return f"no other node can take over ({reasons})" if others else "the hierarchy has no other node"
