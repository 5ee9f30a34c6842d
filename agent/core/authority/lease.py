"""The owner's side of a quorum lease: the grants from other voters, and their expiry on this node's clock.

Invariants:
- A grant counts from the moment this node *sent* the heartbeat or request that the grant responds to, and
  only for the lease duration (`dead_after`). The arbiter's grant counts for the duration stated in its record
  (see `extended_lease`).
- The voter is bound from the moment it *received* that message, for at least the lease duration extended by
  the clock drift allowance. The owner's lease therefore expires before the voter's promise.
"""

from agent.core.authority.state import LeaseState
from agent.core.ids import FOREVER, NEVER, Instant, NodeId, later
from agent.core.incremental.deadlines import Deadlines


class Lease:
    """Tracks the grants of one term and computes when they no longer form a majority."""

    def __init__(self, state: LeaseState, voters: int, grant_ms: int, deadlines: Deadlines) -> None:
        self.state, self._grant_ms, self._deadlines = state, grant_ms, deadlines
        self._others_needed = voters // 2  # Together with this node's own vote, this is a majority.
        self._expiry: Instant | None = None  # Caches the expiry with all voters, which every step needs.

    def add_grant(self, voter: NodeId, sent_at: Instant, duration_ms: int = 0) -> None:
        """Record a voter's grant in response to a message that this node sent at `sent_at`.

        The grant lasts for the lease duration, or for `duration_ms` if that is longer.
        """
        self._expiry = None
        self.state.until[voter] = max(
            self.grant_expiry(voter), later(sent_at, max(duration_ms, self._grant_ms))
        )

    def shorten(self, voter: NodeId, until: Instant) -> None:
        """Make the voter's grant expire no later than `until`."""
        if self.grant_expiry(voter) > until:
            self.state.until[voter], self._expiry = until, None

    def drop_grant(self, voter: NodeId) -> None:
        """Discard the grant of a voter that no longer votes for this node's claim."""
        self.state.until.pop(voter, None)
        self._expiry = None

    def expires_at(self, without: NodeId | None = None, leaving: tuple[NodeId, ...] = ()) -> Instant:
        """Return when the grants stop forming a majority, ignoring the voters `without` and `leaving`."""
        if without is not None or leaving:
            return self._majority_until(without, leaving)
        if self._expiry is None:
            self._expiry = self._majority_until(None, ())
        return self._expiry

    def _majority_until(self, without: NodeId | None, leaving: tuple[NodeId, ...]) -> Instant:
        needed = self._others_needed
        if needed == 0:
            return FOREVER
        times = [at for voter, at in self.state.until.items() if voter != without and voter not in leaving]
        return sorted(times)[-needed] if len(times) >= needed else NEVER

    def grant_expiry(self, voter: NodeId) -> Instant:
        """Return the time at which the voter's grant expires, or NEVER if there is no grant."""
        return self.state.until.get(voter, NEVER)

    def is_valid(self, at: Instant, without: NodeId | None = None) -> bool:
        """Return whether a majority of voters has unexpired grants at `at`, ignoring the voter `without`."""
        if not self._deadlines.passed(self.expires_at(without), at):
            return True
        self._deadlines.reevaluate_on_heartbeat()
        return False
