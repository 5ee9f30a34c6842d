"""Eligibility of nodes to take over a hierarchy, and the reason for each node that is not eligible.

This node evaluates its own eligibility from local state. For peers, it relies on their reports.
"""

from __future__ import annotations

from agent.core import identity_conflicts
from agent.core.context import NodeContext
from agent.core.effects import Failure
from agent.core.enums import RUNS, PeerStanding, Trust
from agent.core.ids import HierarchyId, Instant, NodeId
from agent.core.policy import maintenance, reachability
from agent.core.policy.placement import Candidate, why_not_on
from agent.core.policy.replica_rules import GONE, WHAT


def why_not_fit(parts: NodeContext, name: HierarchyId, at: Instant) -> str:
    """Return the reason why this node cannot take over the hierarchy now, or "" if it is eligible."""
    machine = parts.machines[name]
    if reason := _why_nothing(parts, name):
        return reason
    if parts.state.me not in machine.spec.nodes:
        return "the node is not in the hierarchy's list of nodes"
    if not machine.probed:
        return "the node's agent is still checking which resources are running"
    if machine.life.stuck:
        return "a resource cannot be removed on the node"
    if reason := maintenance.why_not(parts, name):
        return reason
    if reason := identity_conflicts.why_not(parts.state, machine.spec, machine.life.candidacy.vouched_off):
        return reason
    if trust(parts, name, at) is Trust.IN_SYNC and (reason := why_not_in_sync(parts, name)):
        return reason
    if (failed := failure(parts, name, at)) is not None and _is_not_alone(parts, name):
        return f"{failed.tag} failed on the node: {failed.why}"
    return _why_not_again(parts, name, at)


def why_not_in_sync(parts: NodeContext, name: HierarchyId) -> str:
    """Return the reason why this node's replica cannot be used, or "" if it can or there is no mirror."""
    in_sync = parts.authority.register(name).in_sync
    if parts.state.me in in_sync:
        reports = parts.machines[name].life.copies.values()
        return next(
            (
                f"the node's replica of {report.tag} {WHAT[report.holds]}"
                for report in reports
                if report.holds in GONE
            ),
            "",
        )
    if in_sync:
        return f"the node's replica is stale: {', '.join(in_sync)} may have newer writes"
    replicated = parts.machines[name].spec.replicated
    return f"no replica of {', '.join(replicated)} is in sync yet" if replicated else ""


def trust(parts: NodeContext, name: HierarchyId, at: Instant) -> Trust:
    """Return the basis for using this node's replica: an unexpired operator override, or the in-sync set."""
    override = parts.machines[name].life.candidacy.trusting
    return (
        override.trust
        if override is not None and not parts.deadlines.passed(override.until, at)
        else Trust.IN_SYNC
    )


def failure(parts: NodeContext, name: HierarchyId, at: Instant) -> Failure | None:
    """Return this node's unexpired failure record for the hierarchy, ignoring voluntary handovers."""
    for record in parts.state.failures:
        if record.hierarchy == name and not record.yielded and not parts.deadlines.passed(record.until, at):
            return record
    return None


def candidates(parts: NodeContext, name: HierarchyId, at: Instant) -> tuple[Candidate, ...]:
    """Return the eligibility of every node that is configured to run the hierarchy, in priority order."""
    return tuple(_candidate(parts, node, name, at) for node in parts.machines[name].spec.nodes)


def next_node(parts: NodeContext, name: HierarchyId, at: Instant) -> NodeId | None:
    """Return the best peer to take over from this node, or None if no peer is eligible.

    The peer that reaches the most targets wins, and priority breaks ties.
    """
    return max(others(parts, name, at), key=lambda node: reachability.lead(parts, name, node), default=None)


def others(parts: NodeContext, name: HierarchyId, at: Instant) -> list[NodeId]:
    """Return the live peers that are eligible to take over the hierarchy, in priority order."""
    return [
        candidate.node
        for candidate in candidates(parts, name, at)
        if candidate.node != parts.state.me and candidate.can_take
    ]


def _candidate(parts: NodeContext, node: NodeId, name: HierarchyId, at: Instant) -> Candidate:
    if node == parts.state.me:
        reason, runs_some = why_not_fit(parts, name, at), parts.machines[name].some_active
        return Candidate(node=node, standing=None, why_not=reason, runs_some=runs_some)
    report, peer_status = parts.reported(node, name), parts.standing_of(node)
    runs_some = report is not None and any(resource.state in RUNS for resource in report.resources)
    return Candidate(node=node, standing=peer_status, why_not=why_not_on(report), runs_some=runs_some)


def _why_nothing(parts: NodeContext, name: HierarchyId) -> str:
    """Return the reason why this node cannot take over any hierarchy at all, or ""."""
    if parts.state.stopping:
        return "the node's agent is stopping"
    if parts.state.departing:
        return "the host is shutting down. If it stays up, run on that host: systemctl restart kagemusha"
    if not parts.state.addressed:
        return "the host has none of the node's comm path addresses. Check whether it is a clone of the node"
    reachable = (None, PeerStanding.ALIVE)  # None is the status of this node itself.
    missing = parts.authority.unheard_voters()
    unreachable = next((voter for voter in missing if parts.standing_of(voter) not in reachable), None)
    if unreachable is None:
        return parts.authority.why_unable()
    advice = f"run on {parts.state.me}: kage in-service {name} --owner-is-off {unreachable}"
    return f"{parts.authority.why_unable()}. If {unreachable} is permanently off, {advice}"


def _is_not_alone(parts: NodeContext, name: HierarchyId) -> bool:
    """Return whether another node of the hierarchy is alive. The last live node retries despite failures."""
    peers = (node for node in parts.machines[name].spec.nodes if node != parts.state.me)
    return any(parts.standing_of(node) is PeerStanding.ALIVE for node in peers)


def _why_not_again(parts: NodeContext, name: HierarchyId, at: Instant) -> str:
    """Return a reason if this node recently self-fenced over the hierarchy and its owner is alive, or "".

    Such a node does not take the hierarchy from a live owner, but may try to start it when no node runs it.
    """
    owner = parts.authority.register(name).owner
    if not parts.state.remedies or owner is None or parts.standing_of(owner) is not PeerStanding.ALIVE:
        return ""
    for record in parts.state.remedies:
        applies = record.remedy.hierarchy == name and not record.forgiven
        if applies and not parts.deadlines.passed(record.until, at):
            tag = record.remedy.tag
            return (
                f"the node self-fenced because {tag} could not be removed. Fix the cause, then run: "
                f"kage recover {tag}"
            )
    return ""
