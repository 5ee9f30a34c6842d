"""This node's vote for one hierarchy, and its promise not to vote for another node during the lease.

Invariants, for each hierarchy:
- The node casts one vote per term, and the vote is durable before it is sent.
- An unexpired promise is always to the candidate of that vote. It lasts for the lease duration plus the
  takeover margin, extended by the clock drift allowance, after the last heartbeat received from the
  candidate, because the voter may echo any heartbeat. If the two nodes have different timeouts, for example
  during an upgrade, the longer ones apply.
- Until the promise expires, the node votes for no other candidate, unless that incarnation of the candidate
  has permanently given up the term.
- A candidate that can send but not receive does not bind the node indefinitely. The node suspends its grant,
  and heartbeats that it receives without granting anything do not extend the promise.
- A restarted voter does not know when its promise expires, so it votes for no new candidate for one full
  promise duration.
"""

from collections.abc import Callable
from dataclasses import replace

from agent.core.authority.state import VoterState
from agent.core.ids import Instant, NodeId, later
from agent.core.incremental.deadlines import Deadlines
from agent.core.messages import VoteRecord

DRIFT_PERCENT = 1  # The maximum difference between the clock rates of two nodes.


class Voter:
    """Casts this node's vote for one hierarchy and tracks the promise that comes with the vote."""

    def __init__(self, state: VoterState, promise_ms: Callable[[NodeId], int], deadlines: Deadlines) -> None:
        """Wrap the stored vote. `promise_ms` returns the duration of a promise to a given candidate."""
        self._state, self._promise_ms, self._deadlines = state, promise_ms, deadlines

    @property
    def vote(self) -> VoteRecord:
        """Return the term and the candidate of this node's latest vote."""
        return self._state.vote

    def handle_heartbeat(self, candidate: NodeId, gave_up: int, at: Instant) -> None:
        """Extend the promise if the heartbeat comes from the candidate that this node voted for.

        This node may echo the heartbeat, which renews the sender's lease. The promise is not extended if the
        sending incarnation has given up the term of the vote; `gave_up` is the highest term that it has given
        up. It is not extended either while the grant is suspended, because an echo then renews nothing.
        """
        state = self._state
        if candidate == state.vote.candidate and gave_up < state.vote.term and not state.is_suspended:
            self._extend_promise(candidate, at)

    def track_echoes(self, candidate: NodeId, at: Instant, *, has_echo: bool, timeout_ms: int) -> None:
        """Suspend the grant once the candidate's heartbeats have had no echo for `timeout_ms`.

        Resume it at the first heartbeat with an echo. The promise then starts again, so that it covers the
        heartbeats that arrived during the suspension, which this node may still echo.
        """
        state = self._state
        if candidate != state.vote.candidate:
            return
        if has_echo:
            if state.is_suspended:
                self._extend_promise(candidate, at)
                self._deadlines.mark_dirty()
            self._resume()
            return
        if state.unechoed_at is not None:
            # A silence counts only in part, or a late heartbeat and a later restart would suspend the grant.
            state.unechoed_ms += min(at - state.unechoed_at, timeout_ms // 2)
        state.unechoed_at = at
        if not state.is_suspended and state.unechoed_ms >= timeout_ms:
            state.is_suspended = True
            self._deadlines.mark_dirty()  # The report must change before the next heartbeat is echoed.

    def release_promise(self, candidate: NodeId, gave_up: int, at: Instant) -> None:
        """End the promise to `candidate` if it has given up the term in which this node voted for it."""
        if candidate == self._state.vote.candidate and gave_up >= self._state.vote.term:
            self._state.bound_until = min(self._state.bound_until, at)

    def may_vote(self, candidate: NodeId, term: int, at: Instant) -> bool:
        """Return whether a vote for `candidate` in `term` respects one vote per term and the promise."""
        vote = self._state.vote
        if (term, candidate) == (vote.term, vote.candidate):
            return True  # Repeating the same vote is always safe.
        if term <= vote.term:
            return False
        return candidate == vote.candidate or self._deadlines.passed(self._state.bound_until, at)

    def free_at(self) -> Instant:
        """Return the time from which this node may vote for a different candidate."""
        return self._state.bound_until

    def cast(self, candidate: NodeId, term: int, serial: int, at: Instant) -> None:
        """Vote for `candidate` in `term` and extend the promise. Disk write `serial` persists the vote."""
        assert self.may_vote(candidate, term, at), (candidate, term, self._state)
        state = self._state
        if (term, candidate) != (state.vote.term, state.vote.candidate):
            state.vote = replace(state.vote, term=term, candidate=candidate)
            state.vote_serial = serial
        self._resume()
        self._extend_promise(candidate, at)

    def _resume(self) -> None:
        state = self._state
        state.unechoed_at, state.unechoed_ms, state.is_suspended = None, 0, False

    def _extend_promise(self, candidate: NodeId, at: Instant) -> None:
        self._state.bound_until = max(self._state.bound_until, later(at, self._promise_ms(candidate)))


def promise_duration_ms(owner_run_ms: int) -> int:
    """Return how long a grant binds the voter if the owner may run resources on it for `owner_run_ms`.

    The result is measured on the voter's clock and includes the clock drift allowance.
    """
    # The extra 2 ms cover the rounding of this division and the rounding of the clock.
    return owner_run_ms + owner_run_ms * DRIFT_PERCENT // 100 + 2


def initial_voter_state(vote: VoteRecord, started_at: Instant, promise_ms: int) -> VoterState:
    """Return the voter state at agent start, assuming that a promise of the previous run still binds."""
    return VoterState(vote=vote, bound_until=later(started_at, promise_ms))
