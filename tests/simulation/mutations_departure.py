"""Mutants of the handshake between stopping voters and the owner (`policy.planned.departure`)."""

from agent.core.policy.planned import departure
from agent.core.resources.machine import HierarchyMachine
from tests.simulation.mutations import Patch, mutant


@mutant
def voter_exits_undismissed() -> list[Patch]:
    """Let a stopping voter exit without waiting for the owners that need its vote."""
    return [(departure, "awaited_owners", lambda context: [])]


@mutant
def pin_without_consent() -> list[Patch]:
    """Exempt a pinned hierarchy from its lease before a majority has committed the pin."""
    return [(departure, "_has_consent", lambda context, name: True)]


@mutant
def consent_outlives_pin() -> list[Patch]:
    """Apply the consent to one pin to all later pins."""
    return [(departure, "_end_exemption", lambda context, name: None)]


@mutant
def pinned_hierarchy_recovers() -> list[Patch]:
    """Recover the resources of a pinned hierarchy without a lease."""
    return [(HierarchyMachine, "monitor", HierarchyMachine.advance)]
