"""Mutants of the policy that hands a hierarchy over to a node that reaches more of its targets."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from agent.core.context import NodeContext
from agent.core.events import ReachFound
from agent.core.ids import HierarchyId, Instant, NodeId
from agent.core.messages import Reach
from agent.core.policy import reachability
from tests.simulation.breakages import Patch, mutant


@mutant
def a_moments_lead_is_enough() -> list[Patch]:
    """Make the owner hand over as soon as a peer reaches more targets, without waiting for a stable lead."""

    def at_once(parts: NodeContext, name: HierarchyId, at: Instant) -> NodeId | None:
        return next(iter(parts.machines[name].life.outreached), None)

    return [(reachability, "better", at_once)]


@mutant
def a_break_is_none() -> list[Patch]:
    """Keep timing a peer's lead in reachable targets after that lead was interrupted."""
    compare = reachability.compare

    def stubborn(parts: NodeContext, name: HierarchyId, fit: Collection[NodeId], at: Instant) -> None:
        hierarchy = parts.machines[name].life
        before = hierarchy.outreached
        compare(parts, name, fit, at)
        hierarchy.outreached |= before

    return [(reachability, "compare", stubborn)]


@mutant
def what_isnt_known_is_nothing() -> list[Patch]:
    """Treat an unknown probe result as zero reachable targets."""
    found = reachability.found

    def none_found(parts: NodeContext, event: ReachFound) -> None:
        found(parts, replace(event, reach=event.reach or Reach(reached=0, asked=1, mark="")))

    return [(reachability, "found", none_found)]


@mutant
def it_comes_back_at_once() -> list[Patch]:
    """Ignore earlier reachability handovers, so that a hierarchy can move back and forth without delay."""
    better = reachability.better

    def forgetful(parts: NodeContext, name: HierarchyId, at: Instant) -> NodeId | None:
        failures, parts.state.failures = parts.state.failures, []
        try:
            return better(parts, name, at)
        finally:
            parts.state.failures = failures

    return [
        (reachability, "better", forgetful),
        (reachability, "has_yielded", lambda parts, name, node: False),
    ]
