"""Eligibility of nodes to take over a hierarchy, and the reason for each node that is not eligible.

This node evaluates its own eligibility from local state. For peers, it relies on their reports.
"""

from __future__ import annotations

from collections.abc import Collection

from agent.core import identity_conflicts
from agent.core.authority.forced_quorum import way_out
from agent.core.context import NodeContext
from agent.core.effects import Failure
from agent.core.enums import RUNS, PeerStanding, Trust
from agent.core.ids import HierarchyId, Instant, NodeId
from agent.core.model import Hierarchy
from agent.core.policy import avoidance, definitions, maintenance, reachability, tracking
from agent.core.policy.placement import Candidate, reported_ineligibility
from agent.core.policy.replica_rules import REPLACED_DISK, REPLICA_DEFECTS


def ineligibility_reason(
    context: NodeContext, name: HierarchyId, at: Instant, *, ignore_failure: bool = False
) -> str:
    """Return the reason why this node cannot take over the hierarchy now, or "" if it is eligible."""
    machine = context.machines[name]
    if reason := _node_ineligibility_reason(context, name):
        return reason
    if context.state.me not in machine.spec.nodes:
        return "the node is not in the hierarchy's list of nodes"
    if not machine.probed:
        return "the node's agent is still checking which resources are running"
    if machine.state.stuck:
        return "a resource cannot be removed on the node"
    if reason := maintenance.ineligibility_reason(context, name):
        return reason
    if reason := definitions.ineligibility_reason(context, name) or identity_conflicts.conflict_reason(
        context.state, machine.spec, machine.state.candidacy.vouched_off
    ):
        return reason
    if replica_trust(context, name, at) is Trust.IN_SYNC and (reason := out_of_sync_reason(context, name)):
        return reason
    failed = (
        None
        if ignore_failure or machine.state.candidacy.is_last_resort
        else active_failure(context, name, at)
    )
    if failed is not None and _has_live_peer(context, name):
        return f"{failed.tag} failed on {context.state.me}: {failed.why}"
    return _self_fence_reason(context, name, at) or tracking.ineligibility_reason(machine)


def out_of_sync_reason(context: NodeContext, name: HierarchyId) -> str:
    """Return the reason why this node's replica cannot be used, or "" if it can or there is no mirror."""
    in_sync = context.authority.register(name).in_sync
    if context.state.me in in_sync:
        reports = context.machines[name].state.copies.values()
        return next(
            (
                f"the node's replica of {report.tag} {REPLICA_DEFECTS[report.holds]}"
                for report in reports
                if report.holds in REPLACED_DISK
            ),
            "",
        )
    if in_sync:
        return f"the node's replica is stale: {', '.join(in_sync)} may have newer writes"
    replicated = context.machines[name].spec.replicated
    return f"no replica of {', '.join(replicated)} is in sync yet" if replicated else ""


def replica_trust(context: NodeContext, name: HierarchyId, at: Instant) -> Trust:
    """Return the basis for using this node's replica: an unexpired operator override, or the in-sync set."""
    override = context.machines[name].state.candidacy.trusting
    return (
        override.trust
        if override is not None and not context.deadlines.passed(override.until, at)
        else Trust.IN_SYNC
    )


def active_failure(context: NodeContext, name: HierarchyId, at: Instant) -> Failure | None:
    """Return this node's unexpired failure record for the hierarchy, ignoring voluntary handovers."""
    for record in context.state.failures:
        if record.hierarchy == name and not record.yielded and not context.deadlines.passed(record.until, at):
            return record
    return None


def candidates(context: NodeContext, name: HierarchyId, at: Instant) -> tuple[Candidate, ...]:
    """Return the eligibility of every node that is configured to run the hierarchy, in priority order."""
    return tuple(_candidate(context, node, name, at) for node in context.machines[name].spec.nodes)


def placement_candidates(context: NodeContext, spec: Hierarchy, at: Instant) -> tuple[Candidate, ...]:
    """Return the hierarchy's `candidates`, each with the number of hierarchies to avoid on that node."""
    if not spec.avoid:
        return candidates(context, spec.name, at)
    return avoidance.count_avoided(context, spec, lambda name: candidates(context, name, at))


def best_successor(
    context: NodeContext, name: HierarchyId, at: Instant, *, excluded: Collection[NodeId] = ()
) -> NodeId | None:
    """Return the best peer to take over from this node, or None if no peer is eligible.

    The peer that reaches the most targets wins. Ties are broken by `avoid`, and then by priority.
    """
    scores = {
        candidate.node: (reachability.lead(context, name, candidate.node), -candidate.avoided)
        for candidate in placement_candidates(context, context.machines[name].spec, at)
        if candidate.node != context.state.me and candidate.can_take_over and candidate.node not in excluded
    }
    return max(scores, key=lambda node: scores[node], default=None)


def eligible_peers(context: NodeContext, name: HierarchyId, at: Instant) -> list[NodeId]:
    """Return the live peers that are eligible to take over the hierarchy, in priority order."""
    return [
        candidate.node
        for candidate in candidates(context, name, at)
        if candidate.node != context.state.me and candidate.can_take_over
    ]


def is_fallback(context: NodeContext, name: HierarchyId, node: NodeId | None) -> bool:
    """Return whether a live peer takes the hierarchy back although a resource responded with errors there."""
    if node is None or context.peer_status(node) is not PeerStanding.ALIVE:
        return False
    report = context.peer_report(node, name)
    return report is not None and report.responded


def is_last_resort(context: NodeContext, name: HierarchyId, at: Instant) -> bool:
    """Return whether a hierarchy without a live owner needs this node despite the node's failure record."""
    register = context.authority.register(name)
    if register.held or register.unattended or active_failure(context, name, at) is None:
        return False
    if register.successor == context.state.me:
        return True
    is_expected_elsewhere = is_fallback(context, name, register.successor) or eligible_peers(
        context, name, at
    )
    return context.machines[name].state.settled and not is_expected_elsewhere


def _candidate(context: NodeContext, node: NodeId, name: HierarchyId, at: Instant) -> Candidate:
    if node == context.state.me:
        machine, reason = context.machines[name], ineligibility_reason(context, name, at)
        runs_some = machine.some_active or bool(machine.confirmed_strays)
        return Candidate(
            node=node, peer_status=None, ineligibility_reason=reason, has_active_resources=runs_some
        )
    report, peer_status = context.peer_report(node, name), context.peer_status(node)
    runs_some = report is not None and any(resource.state in RUNS for resource in report.resources)
    return Candidate(
        node=node,
        peer_status=peer_status,
        ineligibility_reason=reported_ineligibility(report),
        has_active_resources=runs_some,
    )


def _node_ineligibility_reason(context: NodeContext, name: HierarchyId) -> str:
    """Return the reason why this node cannot take over any hierarchy at all, or ""."""
    if context.state.quorum.removal is not None:
        return "the node was removed from the cluster"
    if context.state.stopping:
        return "the node's agent is stopping"
    if context.state.departing:
        return (
            "the host is shutting down or has left (`kage leave`). If it stays up, run on that host: "
            "systemctl restart kagemusha"
        )
    if not context.state.addressed:
        return "the host has none of the node's comm path addresses. Check whether it is a clone of the node"
    reachable = (None, PeerStanding.ALIVE)  # None is the status of this node itself.
    # An operator can confirm that a node is off, but not the arbiter.
    missing = [voter for voter in context.authority.awaited_voters() if voter in context.state.peers]
    unreachable = next((voter for voter in missing if context.peer_status(voter) not in reachable), None)
    if unreachable is None:
        return context.authority.ineligibility_reason()
    if all(register.term == 0 for register in context.state.ownership.registers.values()) and all(
        context.peer_status(voter) in {*reachable, PeerStanding.NEVER_HEARD} for voter in missing
    ):
        # This is how every cluster starts. The rejoin's alarm names the override, in case the wait lasts.
        return f"the node has no stored state yet, and is waiting for {', '.join(missing)} to join"
    if force := way_out(context.state.cluster, context.state.peers, context.state.quorum):
        return f"{context.authority.ineligibility_reason()}. {force}"
    advice = f"run on {context.state.me}: kage start {name} --owner-is-off {unreachable}"
    return f"{context.authority.ineligibility_reason()}. If {unreachable} is permanently off, {advice}"


def _has_live_peer(context: NodeContext, name: HierarchyId) -> bool:
    """Return whether another node of the hierarchy is alive. The last live node retries despite failures."""
    peers = (node for node in context.machines[name].spec.nodes if node != context.state.me)
    return any(context.peer_status(node) is PeerStanding.ALIVE for node in peers)


def _self_fence_reason(context: NodeContext, name: HierarchyId, at: Instant) -> str:
    """Return a reason if this node recently self-fenced over the hierarchy and its owner is alive, or "".

    Such a node does not take the hierarchy from a live owner, but may try to start it when no node runs it.
    """
    owner = context.authority.register(name).owner
    if not context.state.remedies or owner is None or context.peer_status(owner) is not PeerStanding.ALIVE:
        return ""
    for record in context.state.remedies:
        applies = record.remedy.hierarchy == name and not record.forgiven
        if applies and not context.deadlines.passed(record.until, at):
            tag = record.remedy.tag
            return (
                f"the node self-fenced because {tag} could not be removed. Fix the cause, then run: "
                f"kage recover {tag}"
            )
    return ""
