"""Builds the status report that this node sends to its peers with its heartbeats."""

from __future__ import annotations

from agent.core import identity_conflicts
from agent.core.authority.membership import is_outdated
from agent.core.context import NodeContext
from agent.core.ids import HierarchyId, Instant
from agent.core.messages import HierarchyReport, Report, brief
from agent.core.model import VoterList
from agent.core.policy import reachability
from agent.core.policy.eligibility import failure, why_not_fit
from agent.core.protocol_version import VOTER_LISTS
from agent.core.state import NodeState

OUTDATED = "the arbiter's record has a newer voter list than this node's configuration"


def report(parts: NodeContext, at: Instant) -> Report:
    """Return this node's current status report, with the revision number of the last published one."""
    published = parts.state.published
    hierarchies = tuple(report_of(parts, name, at) for name in parts.machines)
    return Report(
        revision=published.revision if published else 0,
        hierarchies=hierarchies,
        maintenance=tuple(parts.state.maintenance),
        voter_list=_voter_list(parts),
        lacks_arbiter=bool(arbiter_troubles(parts.state)),
    )


def _voter_list(parts: NodeContext) -> VoterList | None:
    """Return the voter list to report, or None for the cluster's initial list.

    A node that has lost its state reports its list in any case, because it cannot know whether the list is
    the initial one.
    """
    quorum = parts.state.quorum
    is_unsure = quorum.learning is not None and parts.vocabulary >= VOTER_LISTS
    return quorum.voter_list if quorum.voter_list.number or is_unsure else None


def arbiter_troubles(state: NodeState) -> dict[HierarchyId, str]:
    """Return the hierarchies for which this node cannot get the arbiter's vote, each with the reason."""
    errors = dict[HierarchyId, str]()
    for name, election in state.quorum.seats.items():
        record = election.arbiter.record
        if election.arbiter.trouble:
            errors[name] = election.arbiter.trouble
        elif record is not None and is_outdated(state.quorum.voter_list, record.voter_list):
            errors[name] = OUTDATED
    return errors


def report_of(parts: NodeContext, name: HierarchyId, at: Instant) -> HierarchyReport:
    """Return this node's status report for one hierarchy."""
    ineligible_reason, failed = why_not_fit(parts, name, at), failure(parts, name, at)
    machine = parts.machines[name]
    replicas = machine.life.copies
    return HierarchyReport(
        register=parts.authority.reported_register(name),
        stance=parts.authority.stance(name),
        phase=machine.phase,
        probed=machine.probed,
        eligible=not ineligible_reason,
        why_not=brief(ineligible_reason),
        waits_for=machine.life.candidacy.waits_for,
        resources=machine.reports(),
        touches=identity_conflicts.touched(machine.spec, parts.state.peers.values()),
        copies=tuple(replicas[tag] for tag in machine.spec.replicated if tag in replicas),
        failed=failed.tag if ineligible_reason and failed is not None else None,
        reach=machine.life.reach,
        yielded=reachability.has_yielded(parts, name, parts.state.me),
    )
