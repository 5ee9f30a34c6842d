"""Mutants that shorten the startup wait of a rebooted owner where that is not safe."""

from agent.core.ids import NEVER
from agent.core.policy.ownership import resumption
from tests.simulation.mutations import Patch, mutant


@mutant
def rebooted_owner_awaits_no_peer() -> list[Patch]:
    """Let a rebooted owner start as soon as it has a majority, before a running peer can report."""
    return [(resumption, "resumes_at", lambda context, name: NEVER)]
