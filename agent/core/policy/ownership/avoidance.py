"""The preference of a hierarchy for nodes that do not run certain other hierarchies (`avoid`).

A hierarchy that is about to be placed counts as running on the node that is first in line for it. Every node
predicts these placements in the same order, avoided hierarchies first, so that hierarchies that are placed at
the same moment end up on different nodes.

Invariants:
- The preference only ranks eligible nodes. It makes no node ineligible, and moves no running hierarchy.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace

from agent.core.context import NodeContext
from agent.core.enums import OnShutdown
from agent.core.ids import HierarchyId, NodeId
from agent.core.model import Hierarchy
from agent.core.policy.moves.move_rules import Cause
from agent.core.policy.ownership import readiness
from agent.core.policy.ownership.placement import Candidate, owner_blocker, rank_candidates
from agent.core.policy.planned import maintenance

CandidateSource = Callable[[HierarchyId], tuple[Candidate, ...]]


def count_avoided(
    context: NodeContext, spec: Hierarchy, candidates_of: CandidateSource
) -> tuple[Candidate, ...]:
    """Return the hierarchy's candidates, each with the number of avoided hierarchies that it runs or gets."""
    # `spec` may come from a configuration that is not active yet, and avoid more than the active one.
    locations = {name: _assigned_node(context, name) for name in spec.avoid if name in context.machines}
    unplaced = list[HierarchyId]()
    for name in _placement_order(context):
        if _needs_placement(context, name):
            unplaced.append(name)
            locations[name] = None
        elif name != spec.name:
            locations[name] = _assigned_node(context, name)
    # Hierarchies that come later in the order, which only mutual avoidance permits here, yield to this one.
    for name in unplaced:
        if name == spec.name:
            break
        other, register = context.machines[name].spec, context.authority.register(name)
        is_mine = register.owner == context.state.me
        cause = Cause.SHUTDOWN if is_mine else readiness.takeover_cause(context, name)
        ranked = rank_candidates(other, register, _with_counts(other, candidates_of(name), locations), cause)
        locations[name] = next(
            (candidate.node for candidate in ranked if candidate.node != register.owner), None
        )
    return _with_counts(spec, candidates_of(spec.name), locations)


def _with_counts(
    spec: Hierarchy, candidates: tuple[Candidate, ...], locations: Mapping[HierarchyId, NodeId | None]
) -> tuple[Candidate, ...]:
    occupied = [locations.get(name) for name in spec.avoid]
    return tuple(replace(candidate, avoided=occupied.count(candidate.node)) for candidate in candidates)


def _placement_order(context: NodeContext) -> list[HierarchyId]:
    """Return the hierarchies that avoid or are avoided, the avoided ones first. Names break cycles."""
    machines, order, seen = context.machines, list[HierarchyId](), set[HierarchyId]()
    stack = [(name, False) for name in sorted(machines) if machines[name].spec.avoid]
    while stack:
        name, is_expanded = stack.pop()
        if is_expanded:
            order.append(name)
        elif name not in seen:
            seen.add(name)
            stack.append((name, True))
            stack += [(other, False) for other in machines[name].spec.avoid]
    return order


def _needs_placement(context: NodeContext, name: HierarchyId) -> bool:
    """Return whether the hierarchy is about to get a node that has not been chosen yet."""
    state, machine, register = context.state, context.machines[name], context.authority.register(name)
    if register.held or machine.state.hands_off:
        return False
    if register.owner is None:
        return True
    if register.owner == state.me:
        switches_over = state.departing and machine.spec.on_shutdown is OnShutdown.SWITCH_OVER
        return machine.state.leaving is None and (switches_over or maintenance.must_move_away(state, name))
    return owner_blocker(register, context.peer_status(register.owner), None) is None


def _assigned_node(context: NodeContext, name: HierarchyId) -> NodeId | None:
    """Return the node to which this node is handing the hierarchy over, and otherwise its owner."""
    leaving = context.machines[name].state.leaving
    return leaving.successor if leaving is not None else context.authority.register(name).owner
