"""Why this node runs a hierarchy or not, in words: what `takeover` finds, told to people."""

from __future__ import annotations

from typing import NamedTuple

from agent.core.context import NodeContext
from agent.core.enums import REASONS, Reason
from agent.core.ids import FOREVER, HierarchyId, Instant
from agent.core.messages import brief
from agent.core.policy import reachability, takeover
from agent.core.policy.eligibility import why_not_fit


class NodeAnswer(NamedTuple):
    """One node's answer."""

    owns: bool
    reason: Reason
    text: str
    until: Instant = FOREVER  # it is over then, if nothing else happens


def explain(parts: NodeContext, name: HierarchyId, at: Instant) -> NodeAnswer:
    """The hierarchy must be in its configuration; changes nothing."""
    if parts.authority.register(name).owner == parts.state.me:
        return _as_owner(parts, name)
    outlook = takeover.look(parts, name, at)
    reason, wait = outlook.reason, outlook.wait
    if wait is None:
        return NodeAnswer(owns=False, reason=reason, text=f"it takes it now: {REASONS[reason]}")
    if wait.reason is Reason.NOT_FIRST and parts.machines[name].life.hands_off:  # nor does the first take it
        return NodeAnswer(owns=False, reason=Reason.MAINTENANCE, text=REASONS[Reason.MAINTENANCE])
    unfit = why_not_fit(parts, name, at) if wait.reason is Reason.NOT_FIT else ""
    owner, runs = parts.authority.register(name).owner, wait.reason is Reason.OWNER_RUNS_IT
    less = reachability.difference(parts, name, owner) if owner is not None and runs else ""
    text = "; ".join(filter(None, (unfit or REASONS[wait.reason], less)))
    return NodeAnswer(owns=False, reason=wait.reason, text=text, until=wait.until)


def _as_owner(parts: NodeContext, name: HierarchyId) -> NodeAnswer:
    """With what keeps any of it from running here."""
    life = parts.machines[name].life
    waits_for = life.candidacy.waits_for
    waits = f", and doesn't start it yet: {REASONS[waits_for]}" if waits_for is not None else ""
    failed = [
        f"{tag} failed: {brief(each.failed_why)}" for tag, each in life.resources.items() if each.failed_why
    ]
    left = f"{REASONS[Reason.MAINTENANCE]}, so nothing is repaired or moved" if life.hands_off else ""
    clauses = (f"this node owns it{waits}", *failed[:1], left, reachability.outlook(parts, name))
    return NodeAnswer(
        owns=True, reason=waits_for or Reason.OWNER_RUNS_IT, text="; ".join(filter(None, clauses))
    )
