"""Automatic switchback of a hierarchy to a node of higher priority (`switchback = "automatic"`)."""

from agent.core.context import NodeContext
from agent.core.enums import Switchback
from agent.core.ids import Instant, NodeId, later
from agent.core.model import Hierarchy
from agent.core.policy import ordering
from agent.core.policy.moves import move_backoff, reachability
from agent.core.policy.moves.move_guards import is_cleared, move_obstacle
from agent.core.policy.moves.move_rules import Cause
from agent.core.policy.ownership.eligibility import placement_candidates
from agent.core.policy.ownership.placement import rank_candidates
from agent.core.resources.machine import HierarchyMachine


def preferred_node(context: NodeContext, spec: Hierarchy, at: Instant) -> NodeId | None:
    """Return the highest-priority eligible node that outranks this node, or None if no switchback applies.

    A hierarchy does not switch back to a node with more hierarchies to avoid, or while it could not start.
    `spec` may come from a configuration that is not active yet.
    """
    if spec.switchback is not Switchback.AUTOMATIC or context.state.me not in spec.nodes:
        return None
    higher_priority = spec.nodes[: spec.rank(context.state.me)]
    if not higher_priority or ordering.not_running(context, spec.name):
        return None
    candidates = placement_candidates(context, spec, at)
    avoided_here = sum(candidate.avoided for candidate in candidates if candidate.node == context.state.me)
    allowed = [
        candidate
        for candidate in candidates
        if candidate.node in higher_priority
        and candidate.avoided <= avoided_here
        and reachability.allows_switchback(context, spec.name, candidate.node)
        and not move_backoff.delays_optional_move(context, context.machines[spec.name], candidate.node, at)
    ]
    ranked = rank_candidates(spec, context.authority.register(spec.name), allowed, Cause.SWITCHBACK)
    return ranked[0].node if ranked else None


def due_target(context: NodeContext, machine: HierarchyMachine, at: Instant) -> NodeId | None:
    """Return the switchback target once a higher-priority node has been eligible for long enough, or None.

    As a side effect, start or reset the timer for that delay. If the runtime checks the hierarchy's targets
    (`SwitchbackCleared`), the target must also have passed that check.
    """
    if move_obstacle(context, machine.spec.name, Cause.SWITCHBACK, at):
        return None
    hierarchy = machine.state
    target = preferred_node(context, machine.spec, at) if hierarchy.arrived else None
    # A failure says nothing about the target, and the move would interrupt the resource's recovery.
    if target is None or any(record.failed_why for record in hierarchy.resources.values()):
        hierarchy.better_since = None
        return None
    if hierarchy.better_since is None:
        hierarchy.better_since = at
    is_due = context.deadlines.passed(later(hierarchy.better_since, machine.spec.switchback_after_ms), at)
    return target if is_due and is_cleared(machine, target) else None
