"""What this node says of itself: the report that rides on its heartbeats."""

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

OUTDATED = "its record has a newer list of voters than this node's configuration"


def report(parts: NodeContext, at: Instant) -> Report:
    """With the revision of the one before."""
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
    """The cluster's first isn't told. A node without memory doesn't know which its own is."""
    quorum = parts.state.quorum
    is_unsure = quorum.learning is not None and parts.vocabulary >= VOTER_LISTS
    return quorum.voter_list if quorum.voter_list.number or is_unsure else None


def arbiter_troubles(state: NodeState) -> dict[HierarchyId, str]:
    """The hierarchies for which this node can't have the arbiter's vote, and why."""
    found = dict[HierarchyId, str]()
    for name, seat in state.quorum.seats.items():
        record = seat.arbiter.record
        if seat.arbiter.trouble:
            found[name] = seat.arbiter.trouble
        elif record is not None and is_outdated(state.quorum.voter_list, record.voter_list):
            found[name] = OUTDATED
    return found


def report_of(parts: NodeContext, name: HierarchyId, at: Instant) -> HierarchyReport:
    """What it says of one hierarchy."""
    why_not, failed = why_not_fit(parts, name, at), failure(parts, name, at)
    machine = parts.machines[name]
    known = machine.life.copies
    return HierarchyReport(
        register=parts.authority.reported_register(name),
        stance=parts.authority.stance(name),
        phase=machine.phase,
        probed=machine.probed,
        eligible=not why_not,
        why_not=brief(why_not),
        waits_for=machine.life.candidacy.waits_for,
        resources=machine.reports(),
        touches=identity_conflicts.touched(machine.spec, parts.state.peers.values()),
        copies=tuple(known[tag] for tag in machine.spec.replicated if tag in known),
        failed=failed.tag if why_not and failed is not None else None,
        reach=machine.life.reach,
        yielded=reachability.has_yielded(parts, name, parts.state.me),
    )
