"""Mutants that disable the protections against operator mistakes, such as renamed hierarchies and lost
disks.
"""

from agent.core import identity_conflicts, initial_state
from agent.core.policy.planned import maintenance_renewal
from tests.simulation.mutations import Patch, mutant


@mutant
def identity_conflict_ignored() -> list[Patch]:
    """Let a node start a hierarchy although a peer has the same resources under another hierarchy name."""
    return [(identity_conflicts, "ineligibility", lambda state, spec, vouched_off: None)]


@mutant
def new_hierarchy_does_not_wait_for_peers() -> list[Patch]:
    """Start a newly named hierarchy with a mere majority, although a node outside it may run it under its old
    name.
    """
    return [(identity_conflicts, "is_new", lambda state, name: False)]


@mutant
def voter_with_lost_state_skips_rejoin() -> list[Patch]:
    """Let a voter that has lost its durable state vote at once, without the rejoin procedure."""
    return [(initial_state, "_rejoin_state", lambda durable, machine, cluster, at: None)]


@mutant
def maintenance_is_never_renewed() -> list[Patch]:
    """End the maintenance of a hierarchy by its timer alone, although a needed resource is stopped."""
    return [(maintenance_renewal, "is_renewable", lambda context, record: False)]
