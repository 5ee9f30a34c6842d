"""Mutants that disable the protections against starting resources of a superseded configuration."""

from agent.core.authority.quorum import QuorumBased
from agent.core.policy.ownership import definitions
from tests.simulation.mutations import Patch, mutant


@mutant
def missed_version_is_ignored() -> list[Patch]:
    """Let every node assume that its configuration includes the version in the register."""
    return [(definitions, "_includes", lambda base, current: True)]


@mutant
def new_version_starts_before_commit() -> list[Patch]:
    """Let the owner start a changed resource although no other voter has stored the new version."""
    return [(QuorumBased, "is_committed", lambda authority, hierarchy: True)]
