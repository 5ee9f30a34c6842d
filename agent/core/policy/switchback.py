"""When an owner gives a hierarchy back to a node of higher priority (`switchback = "automatic"`)."""

from __future__ import annotations

from agent.core.context import NodeContext
from agent.core.enums import Switchback
from agent.core.ids import Instant, NodeId, later
from agent.core.model import Hierarchy
from agent.core.policy import reachability
from agent.core.policy.eligibility import candidates
from agent.core.resources.machine import HierarchyMachine


def preferred(parts: NodeContext, spec: Hierarchy, at: Instant) -> NodeId | None:
    """A fit node of higher priority than this one, if switchback is automatic; `spec` may be a new one."""
    if spec.switchback is not Switchback.AUTOMATIC or parts.state.me not in spec.nodes:
        return None
    before = spec.nodes[: spec.rank(parts.state.me)]
    fit = [each.node for each in candidates(parts, spec.name, at) if each.can_take]
    return next(
        (node for node in before if node in fit and reachability.may_return(parts, spec.name, node)), None
    )


def due_to(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> NodeId | None:
    """The node of higher priority to give it back to, once it has been fit for long enough."""
    life = machine.life
    better = preferred(parts, machine.spec, at) if life.arrived else None
    if better is None:
        life.better_since = None
        return None
    if life.better_since is None:
        life.better_since = at
    is_time = parts.deadlines.passed(later(life.better_since, machine.spec.switchback_after_ms), at)
    return better if is_time else None
