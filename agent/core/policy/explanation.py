"""Human-readable explanation of why this node does or does not run a hierarchy, based on `takeover`."""

from __future__ import annotations

from typing import NamedTuple

from agent.core.context import NodeContext
from agent.core.enums import REASONS, Reason
from agent.core.ids import FOREVER, HierarchyId, Instant
from agent.core.messages import shorten_reason
from agent.core.policy import reachability, takeover
from agent.core.policy.eligibility import ineligibility_reason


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
        return _explain_as_owner(context, name)
    decision = takeover.evaluate(context, name, at)
    reason, blocker = decision.reason, decision.blocker
    if blocker is None:
        return NodeExplanation(
            owns=False, reason=reason, text=f"{me} is taking ownership of {name}: {REASONS[reason]}"
        )
    # During maintenance, the node that is first in line does not take over either.
    if blocker.reason is Reason.NOT_FIRST and context.machines[name].state.hands_off:
        return NodeExplanation(owns=False, reason=Reason.MAINTENANCE, text=REASONS[Reason.MAINTENANCE])
    ineligible = ineligibility_reason(context, name, at) if blocker.reason is Reason.NOT_FIT else ""
    owner_is_alive = blocker.reason is Reason.OWNER_RUNS_IT
    reach_note = (
        reachability.describe_difference(context, name, owner) if owner is not None and owner_is_alive else ""
    )
    summary = f"{me} is a standby; {name} is active on {owner}" if owner_is_alive else REASONS[blocker.reason]
    text = "; ".join(filter(None, (ineligible or summary, reach_note)))
    return NodeExplanation(owns=False, reason=blocker.reason, text=text, until=blocker.until)


def _explain_as_owner(context: NodeContext, name: HierarchyId) -> NodeExplanation:
    """Explain a hierarchy that this node owns, including anything that keeps its resources from running."""
    hierarchy = context.machines[name].state
    waits_for = hierarchy.candidacy.waits_for
    wait_note = f", but has not started it yet: {REASONS[waits_for]}" if waits_for is not None else ""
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
        f"{context.state.me} owns {name}{wait_note}",
        *failed[:1],
        maintenance_note,
        reachability.describe_outlook(context, name),
    )
    return NodeExplanation(
        owns=True, reason=waits_for or Reason.OWNER_RUNS_IT, text="; ".join(filter(None, clauses))
    )
