"""Mutants that disable the protections against operator mistakes, such as renamed hierarchies and lost
disks.
"""

from __future__ import annotations

from agent.core import identity_conflicts, initial_state
from tests.simulation.breakages import Patch, mutant


@mutant
def another_name_is_another_service() -> list[Patch]:
    """Let a node start a hierarchy although a peer has the same resources under another hierarchy name."""
    return [(identity_conflicts, "why_not", lambda state, spec, vouched_off: "")]


@mutant
def a_new_name_waits_for_nobody() -> list[Patch]:
    """Start a newly named hierarchy with a mere majority, although a node outside it may run it under its old
    name.
    """
    return [(identity_conflicts, "is_new", lambda state, name: False)]


@mutant
def a_new_disk_is_no_loss() -> list[Patch]:
    """Let a voter that has lost its durable state vote at once, without the rejoin procedure."""
    return [(initial_state, "_learning", lambda durable, machine, cluster, at: None)]
