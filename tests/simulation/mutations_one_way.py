"""Mutants of the rule that suspends a voter's grant to a node that can send but not receive."""

from agent.core.authority.election import Election
from agent.core.authority.voter import Voter
from tests.simulation.mutations import Patch, mutant


@mutant
def send_only_node_binds_voters() -> list[Patch]:
    """Never suspend a grant, so that heartbeats without an echo extend the promise forever."""
    return [(Voter, "track_echoes", lambda *_args, **_kwargs: None)]


@mutant
def suspended_grant_is_still_sent() -> list[Patch]:
    """Keep granting the lease while the candidate's heartbeats no longer extend the promise."""
    return [(Election, "reported_grant", property(lambda election: election.reported_vote))]
