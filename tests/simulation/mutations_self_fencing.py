"""Mutants that leave the guardian or the watchdog without a correct self-fence deadline."""

from dataclasses import replace

from agent.core.context import NodeContext
from agent.core.policy.planned import shutdown
from agent.core.resources.machine import HierarchyMachine
from tests.simulation.mutations import Patch, mutant


@mutant
def start_ignores_short_lease() -> list[Patch]:
    """Start resources even if the lease expires sooner than the watchdog's shortest timeout."""
    return [(NodeContext, "is_lease_too_short", lambda self, name, at: False)]


@mutant
def unattended_hierarchy_needs_lease() -> list[Patch]:
    """Require a lease for an unattended hierarchy.

    Until that hierarchy has one, the self-fence deadline is not extended for any other hierarchy either.
    """
    return [(NodeContext, "is_lease_exempt", lambda self, name: False)]


@mutant
def unattended_without_consent() -> list[Patch]:
    """Exempt an unattended hierarchy from its lease even if no majority consented.

    A starting agent then disarms the guardian of a predecessor that exited without a goodbye.
    """
    return [(NodeContext, "is_lease_exempt", NodeContext.was_left_running)]


@mutant
def guardian_disarmed_during_cleanup() -> list[Patch]:
    """Disarm the guardian as soon as a restarted agent starts to remove the resources of its previous run."""
    return [(HierarchyMachine, "is_cleaning_up", False)]


@mutant
def new_guardian_assumed_armed() -> list[Patch]:
    """Assume that the guardian is already armed when the agent starts.

    A new guardian then receives no deadline at all while one hierarchy is waiting for its first grants.
    """
    come_back = shutdown.resume_unattended
    return [
        (
            shutdown,
            "resume_unattended",
            lambda parts, found: come_back(parts, replace(found, is_counting=True)),
        )
    ]
