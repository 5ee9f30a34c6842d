"""Which nodes could run a hierarchy now, and why the others couldn't.

This node judges itself by what it knows; of others it has their word.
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
    """Why this node couldn't take the hierarchy over now; empty if it could."""
    machine = parts.machines[name]
    if why := _why_nothing(parts, name):
        return why
    if parts.state.me not in machine.spec.nodes:
        return "it isn't one of the hierarchy's nodes"
    if not machine.probed:
        return "its agent is still finding out what runs there"
    if machine.life.stuck:
        return "a resource can't be removed there"
    if why := maintenance.why_not(parts, name):
        return why
    if why := identity_conflicts.why_not(parts.state, machine.spec, machine.life.candidacy.vouched_off):
        return why
    if trust(parts, name, at) is Trust.IN_SYNC and (why := why_not_in_sync(parts, name)):
        return why
    if (failed := failure(parts, name, at)) is not None and _is_not_alone(parts, name):
        return f"{failed.tag} failed there: {failed.why}"
    return _why_not_again(parts, name, at)


def why_not_in_sync(parts: NodeContext, name: HierarchyId) -> str:
    """What speaks against this node's copy of the data; empty: nothing, or there is none."""
    in_sync = parts.authority.register(name).in_sync
    if parts.state.me in in_sync:
        told = parts.machines[name].life.copies.values()
        return next((f"its copy of {each.tag} {WHAT[each.holds]}" for each in told if each.holds in GONE), "")
    if in_sync:
        return f"its copy lacks writes that {', '.join(in_sync)} may have"
    replicated = parts.machines[name].spec.replicated
    return f"no node's copy of {', '.join(replicated)} is in sync yet" if replicated else ""


def trust(parts: NodeContext, name: HierarchyId, at: Instant) -> Trust:
    """Why this node's copy of the data may be used: the register, unless an operator said more."""
    said = parts.machines[name].life.candidacy.trusting
    return said.trust if said is not None and not parts.deadlines.passed(said.until, at) else Trust.IN_SYNC


def failure(parts: NodeContext, name: HierarchyId, at: Instant) -> Failure | None:
    """A failure to run the hierarchy that is still held against this node."""
    for each in parts.state.failures:
        if each.hierarchy == name and not each.yielded and not parts.deadlines.passed(each.until, at):
            return each
    return None


def candidates(parts: NodeContext, name: HierarchyId, at: Instant) -> tuple[Candidate, ...]:
    """Every node that may run the hierarchy, by priority."""
    return tuple(_candidate(parts, node, name, at) for node in parts.machines[name].spec.nodes)


def next_node(parts: NodeContext, name: HierarchyId, at: Instant) -> NodeId | None:
    """The best other node that could take the hierarchy from this one: it reaches most, and comes first."""
    return max(others(parts, name, at), key=lambda node: reachability.lead(parts, name, node), default=None)


def others(parts: NodeContext, name: HierarchyId, at: Instant) -> list[NodeId]:
    """Those that could take it from this node, by priority."""
    return [
        each.node for each in candidates(parts, name, at) if each.node != parts.state.me and each.can_take
    ]


def _candidate(parts: NodeContext, node: NodeId, name: HierarchyId, at: Instant) -> Candidate:
    if node == parts.state.me:
        why_not, runs_some = why_not_fit(parts, name, at), parts.machines[name].some_active
        return Candidate(node=node, standing=None, why_not=why_not, runs_some=runs_some)
    report, standing = parts.reported(node, name), parts.standing_of(node)
    runs_some = report is not None and any(each.state in RUNS for each in report.resources)
    return Candidate(node=node, standing=standing, why_not=why_not_on(report), runs_some=runs_some)


def _why_nothing(parts: NodeContext, name: HierarchyId) -> str:
    """Why this node could take over no hierarchy at all."""
    if parts.state.stopping:
        return "its agent is stopping"
    if parts.state.departing:
        return "its machine is stopping; if it stays on, run there: systemctl restart kagemusha"
    if not parts.state.addressed:
        return "this machine has none of its addresses on the comm paths: is it a copy of that node?"
    heard = (None, PeerStanding.ALIVE)  # None: the arbiter
    missing = parts.authority.unheard_voters()
    silent = next((each for each in missing if parts.standing_of(each) not in heard), None)
    if silent is None:
        return parts.authority.why_unable()
    word = f"run on {parts.state.me}: kage in-service {name} --owner-is-off {silent}"
    return f"{parts.authority.why_unable()}; if {silent} is off permanently, {word}"


def _is_not_alone(parts: NodeContext, name: HierarchyId) -> bool:
    """Is there another node that may run it? The last one tries again whatever failed there."""
    others = (node for node in parts.machines[name].spec.nodes if node != parts.state.me)
    return any(parts.standing_of(node) is PeerStanding.ALIVE for node in others)


def _why_not_again(parts: NodeContext, name: HierarchyId, at: Instant) -> str:
    """A node that was reset for a hierarchy takes it from nobody; it may try where nobody runs it."""
    owner = parts.authority.register(name).owner
    if not parts.state.remedies or owner is None or parts.standing_of(owner) is not PeerStanding.ALIVE:
        return ""
    for each in parts.state.remedies:
        known = each.remedy.hierarchy == name and not each.forgiven
        if known and not parts.deadlines.passed(each.until, at):
            tag = each.remedy.tag
            return (
                f"{tag} couldn't be removed there, and the node was reset for it; after you fix that: "
                f"kage recover {tag}"
            )
    return ""
