"""Placement rules that decide which node should start a hierarchy that is not running anywhere.

Every node applies the same rules to its own view of the cluster, and acts only for itself. A hierarchy that
is held out of service stays stopped, and a live owner keeps its hierarchy. Otherwise the eligible nodes are
ranked in this order:

1. The successor named in the release.
2. The nodes with the fewest hierarchies to avoid (`avoidance`). A node on which some of the resources already
   run counts as having none, so that the preference stops nothing.
3. The last owner, if no successor was named.
4. A node on which some of the resources already run.
5. The configured priority.

A node waits one `dead_after` for each node ranked before it, so that a preferred node that never takes over
cannot keep the hierarchy down. The wait starts when the first node is able to obtain votes.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from agent.core.blocker import Blocker
from agent.core.enums import PeerStanding, Reason
from agent.core.ids import Instant, NodeId, later
from agent.core.messages import HierarchyReport, Register
from agent.core.model import Hierarchy

UNREACHABLE_REASONS: dict[PeerStanding | None, str] = {
    PeerStanding.NEVER_HEARD: "no heartbeat has been received from the node",
    PeerStanding.LOST: "the node is lost (its heartbeats stopped)",
    PeerStanding.LEFT: "the node's agent was stopped",
}
UNREPORTED = "the node has not reported its state yet"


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
    ranked = rank_candidates(view.hierarchy, register, view.candidates)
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
    hierarchy: Hierarchy, register: Register, candidates: Iterable[Candidate]
) -> list[Candidate]:
    """Return the live, eligible candidates, starting with the node that should run the hierarchy."""

    def key(candidate: Candidate) -> tuple[bool, int, bool, bool, int]:
        return (
            candidate.node != register.successor,
            0 if candidate.has_active_resources else candidate.avoided,
            register.successor is not None or candidate.node != register.previous,
            not candidate.has_active_resources,
            hierarchy.rank(candidate.node),
        )

    return sorted((candidate for candidate in candidates if candidate.can_take_over), key=key)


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
