"""Builds the status report that this node sends to its peers with its heartbeats."""

from agent.core import identity_conflicts
from agent.core.context import NodeContext
from agent.core.ids import HierarchyId, Instant
from agent.core.messages import HierarchyReport, Report
from agent.core.model import VoterList
from agent.core.policy import ordering, strays
from agent.core.policy.failures import shared_faults
from agent.core.policy.moves import reachability
from agent.core.policy.ownership import definitions
from agent.core.policy.ownership.eligibility import active_failure, ineligibility
from agent.core.policy.planned import maintenance_timers, planned_work
from agent.core.policy.replicas import generations
from agent.core.policy.vote_count import arbiter_errors
from agent.core.text.ineligibility import describe_briefly, shorten_values


def build_report(
    context: NodeContext, at: Instant, hierarchies: tuple[HierarchyReport, ...] | None = None
) -> Report:
    """Return this node's current status report, with the revision number of the last published one.

    The reports on the `hierarchies` are built unless the caller supplies them.
    """
    published = context.state.published
    if hierarchies is None:
        hierarchies = tuple(build_hierarchy_report(context, name, at) for name in context.machines)
    return Report(
        revision=published.revision if published else 0,
        hierarchies=hierarchies,
        maintenance=tuple(context.state.maintenance),
        maintenance_left=maintenance_timers.time_left(context.state, at),
        voter_list=_voter_list(context),
        dismissed=context.state.dismissed,
        lacks_arbiter=bool(arbiter_errors(context.state)),
        client_paths=context.state.client_paths,
        stopping=context.state.stopping,
        departing=context.state.departing,
        store_failed=bool(context.state.ownership.store_failed),
    )


def _voter_list(context: NodeContext) -> VoterList | None:
    """Return the voter list to report, or None for the cluster's initial list.

    A node that has lost its state reports its list in any case, because it cannot know whether the list is
    the initial one.
    """
    quorum = context.state.quorum
    is_unsure = quorum.learning is not None
    return quorum.voter_list if quorum.voter_list.number or is_unsure else None


def build_hierarchy_report(context: NodeContext, name: HierarchyId, at: Instant) -> HierarchyReport:
    """Return this node's status report for one hierarchy."""
    ineligible_reason, failed = ineligibility(context, name, at), active_failure(context, name, at)
    machine = context.machines[name]
    epoch_ms = context.state.epoch_ms
    shared_tag, shared_on = shared_faults.shared_failure(context, machine)
    return HierarchyReport(
        register=context.authority.reported_register(name),
        stance=context.authority.vote_state(name),
        phase=machine.phase,
        probed=machine.probed,
        eligible=not ineligible_reason,
        why_not=describe_briefly(ineligible_reason),
        phrase=shorten_values(ineligible_reason) if ineligible_reason is not None else None,
        ready=machine.state.readiness,
        waits_for=machine.state.candidacy.waits_for,
        resources=machine.reports(),
        touches=identity_conflicts.fingerprints_to_report(machine.spec, context.state.peers.values()),
        copies=generations.local_reports(context, name),
        failed=failed.tag if ineligible_reason and failed is not None else None,
        reach=machine.state.reach,
        restart=machine.state.restart,
        yielded=reachability.has_yielded(context, name, context.state.me),
        strays=strays.to_report(machine),
        seen_at_boot=machine.seen_at_boot,
        unswept=strays.is_unswept(machine),
        awaits_standbys=strays.awaits_standbys(machine),
        awaited=machine.state.candidacy.awaited,
        leaving=ordering.is_leaving(context, name),
        differs=definitions.differing_definition(context, name),
        planned=planned_work.is_in_progress(context, name),
        moves_to=machine.state.leaving.successor if machine.state.leaving is not None else None,
        draining=machine.state.draining,
        failed_until_s=(epoch_ms + failed.until) // 1_000 if failed is not None and epoch_ms else 0,
        shared_tag=shared_tag,
        shared_on=shared_on,
        degraded_on=machine.state.shared_fault.degraded_on,
        responded=failed is not None
        and failed.responded
        and not ineligibility(context, name, at, ignore_failure=True),
    )
