"""Human-readable explanation of why this node does or does not run a hierarchy, based on `takeover`."""

from typing import NamedTuple

from agent.core.context import NodeContext
from agent.core.enums import REASONS, Reason
from agent.core.ids import FOREVER, HierarchyId, Instant
from agent.core.messages import shorten_reason
from agent.core.policy import ordering, strays
from agent.core.policy.moves import move_backoff, reachability
from agent.core.policy.ownership import takeover
from agent.core.policy.ownership.eligibility import ineligibility_reason, placement_candidates
from agent.core.policy.planned import maintenance
from agent.core.state import Candidacy, Goal

MAX_NAMED_FAILURES = 5  # This bounds the length of an explanation, which is sent to peers.


class NodeExplanation(NamedTuple):
    """One node's explanation of why it does or does not run a hierarchy."""

    owns: bool
    reason: Reason
    text: str
    until: Instant = FOREVER  # When the reason expires by itself; FOREVER if no such time is known.


def explain(context: NodeContext, name: HierarchyId, at: Instant) -> NodeExplanation:
    """Explain why this node does or does not run a configured hierarchy, without changing any state."""
    me, owner = context.state.me, context.authority.register(name).owner
    if owner == me:
        return _explain_as_owner(context, name, at)
    decision = takeover.evaluate(context, name, at)
    reason, blocker = decision.reason, decision.blocker
    if blocker is None:
        return NodeExplanation(
            owns=False, reason=reason, text=f"{me} is taking ownership of {name}: {REASONS[reason]}"
        )
    # During maintenance, the node that is first in line does not take over either.
    if blocker.reason is Reason.NOT_FIRST and context.machines[name].state.hands_off:
        return NodeExplanation(owns=False, reason=Reason.MAINTENANCE, text=REASONS[Reason.MAINTENANCE])
    ineligible = ineligibility_reason(context, name, at)
    obstacle = ineligible and f"{me} cannot take over: {ineligible}"
    if blocker.reason is Reason.NOT_FIT and ineligible:
        clauses = [ineligible]
    elif blocker.reason is Reason.OWNER_RUNS_IT and owner is not None:
        report = context.peer_report(owner, name) if owner in context.state.peers else None
        is_waiting = report is not None and report.waits_for is Reason.START_ORDER
        clauses = [
            f"{me} is a standby; {name} is {'waiting to start' if is_waiting else 'active'} on {owner}",
            obstacle,
            reachability.describe_difference(context, name, owner),
        ]
    elif blocker.reason is Reason.NOT_FIRST:
        clauses = [REASONS[blocker.reason], _describe_avoidance(context, name, at)]
    else:
        clauses = [REASONS[blocker.reason], obstacle]
    if context.machines[name].state.hands_off and blocker.reason is not Reason.MAINTENANCE:
        clauses.append(REASONS[Reason.MAINTENANCE])
    text = "; ".join(filter(None, clauses))
    return NodeExplanation(owns=False, reason=blocker.reason, text=text, until=blocker.until)


def _describe_avoidance(context: NodeContext, name: HierarchyId, at: Instant) -> str:
    me, spec = context.state.me, context.machines[name].spec
    if any(
        candidate.avoided for candidate in placement_candidates(context, spec, at) if candidate.node == me
    ):
        return f"{me} runs, or is about to run, a hierarchy that {name} avoids ({', '.join(spec.avoid)})"
    return ""


def _describe_wait(candidacy: Candidacy) -> str:
    """Return the clause that says what an owner waits for, or ""."""
    if candidacy.waits_for is None:
        return ""
    action = "stopped" if candidacy.waits_for is Reason.STOP_ORDER else "started"
    awaited = f" ({', '.join(candidacy.awaited)})" if candidacy.awaited else ""
    return f", but has not {action} it yet: {REASONS[candidacy.waits_for]}{awaited}"


def _explain_as_owner(context: NodeContext, name: HierarchyId, at: Instant) -> NodeExplanation:
    """Explain a hierarchy that this node owns, including anything that keeps its resources from running."""
    me, hierarchy = context.state.me, context.machines[name].state
    waits_for = hierarchy.candidacy.waits_for
    failed = [
        f"{tag} failed: {shorten_reason(resource.failed_why)}"
        for tag, resource in hierarchy.resources.items()
        if resource.failed_why
    ]
    maintenance_note = (
        f"{REASONS[Reason.MAINTENANCE]}, so no recovery or failover takes place"
        if hierarchy.hands_off
        else ""
    )
    clauses = (
        f"{me} owns {name}{_describe_wait(hierarchy.candidacy)}",
        ordering.move_obstacle(context, name) if hierarchy.goal is Goal.UP else "",
        *failed[:MAX_NAMED_FAILURES],
        maintenance_note,
        f"{me} is in maintenance" if maintenance.node_record(context.state, me) is not None else "",
        strays.describe_delay(context.machines[name]),
        reachability.describe_outlook(context, name),
        move_backoff.describe(context.machines[name], at),
    )
    return NodeExplanation(
        owns=True, reason=waits_for or Reason.OWNER_RUNS_IT, text="; ".join(filter(None, clauses))
    )
