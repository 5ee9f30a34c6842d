"""Ways to break the rules by which a service follows the way to what it needs."""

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
    """The owner gives it away as soon as another node reaches more."""

    def at_once(parts: NodeContext, name: HierarchyId, at: Instant) -> NodeId | None:
        return next(iter(parts.machines[name].life.outreached), None)

    return [(reachability, "better", at_once)]


@mutant
def a_break_is_none() -> list[Patch]:
    """Who has reached more once goes on doing so."""
    compare = reachability.compare

    def stubborn(parts: NodeContext, name: HierarchyId, fit: Collection[NodeId], at: Instant) -> None:
        life = parts.machines[name].life
        before = life.outreached
        compare(parts, name, fit, at)
        life.outreached |= before

    return [(reachability, "compare", stubborn)]


@mutant
def what_isnt_known_is_nothing() -> list[Patch]:
    """A node that can't tell what it reaches reaches nothing."""
    found = reachability.found

    def none_found(parts: NodeContext, event: ReachFound) -> None:
        found(parts, replace(event, reach=event.reach or Reach(reached=0, asked=1, mark="")))

    return [(reachability, "found", none_found)]


@mutant
def it_comes_back_at_once() -> list[Patch]:
    """Nobody minds that it was moved."""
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
