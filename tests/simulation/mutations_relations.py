"""Mutants that disable the relations between hierarchies. The seeds of `relations` detect them."""

from agent.core.policy import ordering
from agent.core.policy.ownership import avoidance
from agent.core.state import Goal
from tests.simulation.mutations import Patch, mutant


@mutant
def start_ignores_order() -> list[Patch]:
    """Start a hierarchy although those that it waits for are not in service."""
    return [(ordering, "delay_start", lambda context, machine, at: None)]


@mutant
def stop_ignores_order() -> list[Patch]:
    """Stop a hierarchy without waiting for its dependents."""
    return [
        (ordering, "stop_in_order", lambda context, machine, leaving, at: machine.set_goal(Goal.DOWN, at))
    ]


@mutant
def avoidance_predicts_no_placement() -> list[Patch]:
    """Avoid only the hierarchies that already have an owner, and not those placed at the same time."""
    return [(avoidance, "_needs_placement", lambda context, name: False)]


MUTANT_NAMES = ("start_ignores_order", "stop_ignores_order", "avoidance_predicts_no_placement")
