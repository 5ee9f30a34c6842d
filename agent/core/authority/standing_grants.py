"""Lets a heartbeat renew leases while the voter's latest report is still in transit.

A long report travels separately from the heartbeats, and arrives late if either node is overloaded. Each
heartbeat therefore names the oldest revision whose grants to the receiver all still stand.

Invariant: every vote for a peer, in any report from that revision on, is also in the latest report.
"""

from agent.core.ids import NodeId
from agent.core.messages import Report, VoteRecord


class StandingGrants:
    """Tracks the revision of this node's report at which a vote for each peer was last withdrawn."""

    def __init__(self) -> None:
        self._votes: list[VoteRecord] = []
        self._withdrawn_at: dict[NodeId, int] = {}

    def update(self, report: Report) -> None:
        """Record a new report. Call this for every revision, before a heartbeat names it."""
        stances = [part.stance for part in report.hierarchies if part.stance is not None]
        votes = {stance.vote.hierarchy: stance.vote for stance in stances if stance.vote is not None}
        for vote in self._votes:
            if vote.candidate is not None and votes.get(vote.hierarchy) != vote:
                self._withdrawn_at[vote.candidate] = report.revision
        self._votes = list(votes.values())

    def since(self, peer: NodeId) -> int:
        """Return the oldest revision from which `peer` may count grants."""
        return self._withdrawn_at.get(peer, 0)
