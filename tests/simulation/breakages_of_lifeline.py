"""Mutants that leave the guardian or the watchdog without a correct self-fence deadline."""

from __future__ import annotations

from dataclasses import replace

from agent.core.context import NodeContext
from agent.core.policy import shutdown
from agent.core.resources.machine import HierarchyMachine
from tests.simulation.breakages import Patch, mutant


@mutant
def a_service_begins_on_any_grant() -> list[Patch]:
    """Start resources even if the lease expires sooner than the watchdog's shortest timeout."""
    return [(NodeContext, "is_late_to_begin", lambda self, name, at: False)]


@mutant
def what_was_left_running_waits_for_grants() -> list[Patch]:
    """Require a lease for an unattended hierarchy.

    Until that hierarchy has one, the self-fence deadline is not extended for any other hierarchy either.
    """
    return [(NodeContext, "is_left_alone", lambda self, name: False)]


@mutant
def whatever_was_left_running_was_agreed() -> list[Patch]:
    """Exempt an unattended hierarchy from its lease even if no majority consented.

    A starting agent then disarms the guardian of a predecessor that exited without a goodbye.
    """
    return [(NodeContext, "is_left_alone", NodeContext.was_left_running)]


@mutant
def a_remove_that_began_is_as_good_as_done() -> list[Patch]:
    """Disarm the guardian as soon as a restarted agent starts to remove the resources of its previous run."""
    return [(HierarchyMachine, "clears_away", False)]


@mutant
def a_guardian_always_has_an_earlier_instant() -> list[Patch]:
    """Assume that the guardian is already armed when the agent starts.

    A new guardian then receives no deadline at all while one hierarchy is waiting for its first grants.
    """
    come_back = shutdown.come_back
    return [(shutdown, "come_back", lambda parts, found: come_back(parts, replace(found, is_counting=True)))]
