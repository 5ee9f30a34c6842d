"""Ways to break the rules that keep people's mistakes harmless."""

from __future__ import annotations

from agent.core import identity_conflicts, initial_state
from tests.simulation.breakages import Patch, mutant


@mutant
def another_name_is_another_service() -> list[Patch]:
    """A hierarchy starts here that a peer has under another name."""
    return [(identity_conflicts, "why_not", lambda state, spec, vouched_off: "")]


@mutant
def a_new_name_waits_for_nobody() -> list[Patch]:
    """A majority votes for it; whoever runs it under its old name isn't among them."""
    return [(identity_conflicts, "is_new", lambda state, name: False)]


@mutant
def a_new_disk_is_no_loss() -> list[Patch]:
    """A voter without memory takes part at once."""
    return [(initial_state, "_learning", lambda durable, machine, cluster, at: None)]
