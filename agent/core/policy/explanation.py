"""Human-readable explanation of why this node does or does not run a hierarchy, based on `takeover`."""

from __future__ import annotations

from typing import NamedTuple

from agent.core.context import NodeContext
from agent.core.enums import REASONS, Reason
from agent.core.ids import FOREVER, HierarchyId, Instant
from agent.core.messages import brief
from agent.core.policy import reachability, takeover
from agent.core.policy.eligibility import why_not_fit


class NodeAnswer(NamedTuple):
    """One node's explanation of why it does or does not run a hierarchy."""

    owns: bool
    reason: Reason
    text: str
    until: Instant = FOREVER  # When the reason expires by itself; FOREVER if no such time is known.


def explain(parts: NodeContext, name: HierarchyId, at: Instant) -> NodeAnswer:
    """Explain why this node does or does not run a configured hierarchy, without changing any state."""
    if parts.authority.register(name).owner == parts.state.me:
        return _as_owner(parts, name)
    decision = takeover.look(parts, name, at)
    reason, blocker = decision.reason, decision.wait
    if blocker is None:
        return NodeAnswer(owns=False, reason=reason, text=f"this node is taking ownership: {REASONS[reason]}")
    # During maintenance, the node that is first in line does not take over either.
    if blocker.reason is Reason.NOT_FIRST and parts.machines[name].life.hands_off:
        return NodeAnswer(owns=False, reason=Reason.MAINTENANCE, text=REASONS[Reason.MAINTENANCE])
    ineligible = why_not_fit(parts, name, at) if blocker.reason is Reason.NOT_FIT else ""
    owner, owner_is_alive = parts.authority.register(name).owner, blocker.reason is Reason.OWNER_RUNS_IT
    reach_note = reachability.difference(parts, name, owner) if owner is not None and owner_is_alive else ""
    text = "; ".join(filter(None, (ineligible or REASONS[blocker.reason], reach_note)))
    return NodeAnswer(owns=False, reason=blocker.reason, text=text, until=blocker.until)


def _as_owner(parts: NodeContext, name: HierarchyId) -> NodeAnswer:
    """Explain a hierarchy that this node owns, including anything that keeps its resources from running."""
    hierarchy = parts.machines[name].life
    waits_for = hierarchy.candidacy.waits_for
    wait_note = f", but has not started it yet: {REASONS[waits_for]}" if waits_for is not None else ""
    failed = [
        f"{tag} failed: {brief(resource.failed_why)}"
        for tag, resource in hierarchy.resources.items()
        if resource.failed_why
    ]
    maintenance_note = (
        f"{REASONS[Reason.MAINTENANCE]}, so no recovery or failover takes place"
        if hierarchy.hands_off
        else ""
    )
    clauses = (
        f"this node owns the hierarchy{wait_note}",
        *failed[:1],
        maintenance_note,
        reachability.outlook(parts, name),
    )
    return NodeAnswer(
        owns=True, reason=waits_for or Reason.OWNER_RUNS_IT, text="; ".join(filter(None, clauses))
    )
