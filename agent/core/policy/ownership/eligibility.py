"""Eligibility of nodes to take over a hierarchy, and the reason for each node that is not eligible.

This node evaluates its own eligibility from local state. For peers, it relies on their reports.
"""

from collections.abc import Collection

from agent.core import identity_conflicts
from agent.core.authority.forced_quorum import force_advice
from agent.core.context import NodeContext
from agent.core.effects import Failure
from agent.core.enums import RUNS, Holds, PeerStanding, Trust
from agent.core.ids import HierarchyId, Instant, NodeId
from agent.core.model import Hierarchy
from agent.core.policy.failures import tracking
from agent.core.policy.moves import reachability
from agent.core.policy.moves.move_rules import Cause
from agent.core.policy.ownership import avoidance, definitions
from agent.core.policy.ownership.placement import Candidate, rank_candidates, reported_ineligibility
from agent.core.policy.planned import maintenance
from agent.core.policy.replicas import generations
from agent.core.policy.replicas.replica_rules import REPLACED_DISK
from agent.core.text.ineligibility import describe
from agent.core.text.output import attach_output, separate_output
from agent.core.text.phrases import Phrase, message


def ineligibility(
    context: NodeContext, name: HierarchyId, at: Instant, *, ignore_failure: bool = False
) -> Phrase | None:
    """Return the reason why this node cannot take over the hierarchy now, or None if it is eligible."""
    machine = context.machines[name]
    if reason := _node_ineligibility(context, name):
        return reason
    if context.state.me not in machine.spec.nodes:
        return message("unfit-unlisted")
    if not machine.probed:
        return message("unfit-probing")
    if machine.state.stuck:
        return message("unfit-stuck")
    if reason := (
        maintenance.ineligibility(context, name)
        or definitions.ineligibility(context, name)
        or identity_conflicts.ineligibility(context.state, machine.spec, machine.state.candidacy.vouched_off)
    ):
        return reason
    if replica_trust(context, name, at) is Trust.IN_SYNC and (reason := replica_defect(context, name)):
        return reason
    failed = (
        None
        if ignore_failure or machine.state.candidacy.is_last_resort
        else active_failure(context, name, at)
    )
    if failed is not None and _has_live_peer(context, name):
        why, output = separate_output(failed.why, failed.output)
        return attach_output(message("unfit-failed", tag=failed.tag, node=context.state.me, why=why), output)
    return _self_fence_reason(context, name, at) or tracking.ineligibility(machine)


def ineligibility_reason(
    context: NodeContext, name: HierarchyId, at: Instant, *, ignore_failure: bool = False
) -> str:
    """Return the English text of `ineligibility`, or "" if there is no reason."""
    return describe(ineligibility(context, name, at, ignore_failure=ignore_failure))


def replica_defect(context: NodeContext, name: HierarchyId) -> Phrase | None:
    """Return the reason why this node's replica cannot be used, or None if it can or there is no mirror."""
    in_sync = context.authority.register(name).in_sync
    if context.state.me in in_sync:
        for report in generations.local_reports(context, name):
            if report.outdated and (report.behind or report.copied):
                return message("unfit-replica-restored", tag=report.tag)
            if report.holds in REPLACED_DISK:
                is_blank = report.holds is Holds.BLANK
                return message("unfit-replica-blank" if is_blank else "unfit-replica-foreign", tag=report.tag)
        return None
    if in_sync:
        return message("unfit-replica-stale", nodes=list(in_sync))
    replicated = context.machines[name].spec.replicated
    return message("unfit-no-replica", tags=list(replicated)) if replicated else None


def out_of_sync_reason(context: NodeContext, name: HierarchyId) -> str:
    """Return the English text of `replica_defect`, or "" if there is no reason."""
    return describe(replica_defect(context, name))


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


def ranked_nodes(context: NodeContext, name: HierarchyId, cause: Cause, at: Instant) -> list[NodeId]:
    """Return the eligible nodes other than the owner, starting with the best target of a move for `cause`."""
    spec, register = context.machines[name].spec, context.authority.register(name)
    ranked = rank_candidates(spec, register, placement_candidates(context, spec, at), cause)
    return [candidate.node for candidate in ranked if candidate.node != register.owner]


def best_successor(
    context: NodeContext,
    name: HierarchyId,
    at: Instant,
    *,
    cause: Cause = Cause.OPERATOR,
    excluded: Collection[NodeId] = (),
) -> NodeId | None:
    """Return the best peer to take over from this node, or None if no peer is eligible."""
    ranked = ranked_nodes(context, name, cause, at)
    return next((node for node in ranked if node != context.state.me and node not in excluded), None)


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
    owner = context.authority.register(name).owner
    reach = reachability.lead(context, name, node, owner) if owner is not None else 0
    if node == context.state.me:
        machine, reason = context.machines[name], ineligibility_reason(context, name, at)
        runs_some = machine.some_active or bool(machine.confirmed_strays)
        return Candidate(
            node=node,
            peer_status=None,
            ineligibility_reason=reason,
            has_active_resources=runs_some,
            reach=reach,
            readiness=machine.state.readiness,
        )
    report, peer_status = context.peer_report(node, name), context.peer_status(node)
    runs_some = report is not None and any(resource.state in RUNS for resource in report.resources)
    return Candidate(
        node=node,
        peer_status=peer_status,
        ineligibility_reason=reported_ineligibility(report),
        has_active_resources=runs_some,
        reach=reach,
        readiness=report.ready if report is not None else None,
        is_unsupported=peer_status is PeerStanding.ALIVE and context.state.peers[node].is_unsupported,
    )


def _node_ineligibility(context: NodeContext, name: HierarchyId) -> Phrase | None:
    """Return the reason why this node cannot take over, whatever the state of the resources, or None."""
    state = context.state
    if state.quorum.removal is not None:
        return message("unfit-removed")
    if state.stopping:
        return message("unfit-stopping")
    if state.is_shutting_down or (state.departing and state.hierarchies[name].handover is None):
        return message("unfit-departing")
    if not state.addressed:
        return message("unfit-clone")
    reachable = (None, PeerStanding.ALIVE)  # None is the status of this node itself.
    # An operator can confirm that a node is off, but not the arbiter.
    missing = [voter for voter in context.authority.awaited_voters() if voter in state.peers]
    unreachable = next((voter for voter in missing if context.peer_status(voter) not in reachable), None)
    reason = context.authority.ineligibility()
    if unreachable is None or reason is None:
        return reason
    if all(register.term == 0 for register in state.ownership.registers.values()) and all(
        context.peer_status(voter) in {*reachable, PeerStanding.NEVER_HEARD} for voter in missing
    ):
        # This is how every cluster starts. The rejoin's alarm names the override, in case the wait lasts.
        return message("unfit-first-start", nodes=missing)
    return force_advice(reason, state.cluster, state.peers, state.quorum) or message(
        "unfit-voter-off", why=reason, peer=unreachable, node=state.me, name=name
    )


def _has_live_peer(context: NodeContext, name: HierarchyId) -> bool:
    """Return whether another node of the hierarchy is alive. The last live node retries despite failures."""
    peers = (node for node in context.machines[name].spec.nodes if node != context.state.me)
    return any(context.peer_status(node) is PeerStanding.ALIVE for node in peers)


def _self_fence_reason(context: NodeContext, name: HierarchyId, at: Instant) -> Phrase | None:
    """Return a reason if this node recently self-fenced over the hierarchy and its owner is alive, or None.

    Such a node does not take the hierarchy from a live owner, but may try to start it when no node runs it.
    """
    owner = context.authority.register(name).owner
    if not context.state.remedies or owner is None or context.peer_status(owner) is not PeerStanding.ALIVE:
        return None
    for record in context.state.remedies:
        applies = record.remedy.hierarchy == name and not record.forgiven
        if applies and not context.deadlines.passed(record.until, at):
            return message("unfit-self-fenced", tag=record.remedy.tag)
    return None
