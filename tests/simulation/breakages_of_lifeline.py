"""Ways to leave a guardian or a watchdog without the instant that it needs."""

from __future__ import annotations

from dataclasses import replace

from agent.core.context import NodeContext
from agent.core.policy import shutdown
from agent.core.resources.machine import HierarchyMachine
from tests.simulation.breakages import Patch, mutant


@mutant
def a_service_begins_on_any_grant() -> list[Patch]:
    """Also on one that ends sooner than a watchdog can count."""
    return [(NodeContext, "is_late_to_begin", lambda self, name, at: False)]


@mutant
def what_was_left_running_waits_for_grants() -> list[Patch]:
    """Until it has some, the guardian's instant isn't renewed for any other hierarchy."""
    return [(NodeContext, "is_left_alone", lambda self, name: False)]


@mutant
def whatever_was_left_running_was_agreed() -> list[Patch]:
    """An agent that starts calls off the guardian of one that ended without a goodbye."""
    return [(NodeContext, "is_left_alone", NodeContext.was_left_running)]


@mutant
def a_remove_that_began_is_as_good_as_done() -> list[Patch]:
    """An agent calls the guardian off when it begins to remove what the one before it ran."""
    return [(HierarchyMachine, "clears_away", False)]


@mutant
def a_guardian_always_has_an_earlier_instant() -> list[Patch]:
    """While one hierarchy waits for its first grants, a new guardian is told nothing of the others."""
    come_back = shutdown.come_back
    return [(shutdown, "come_back", lambda parts, found: come_back(parts, replace(found, is_counting=True)))]
