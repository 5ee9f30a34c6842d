"""Protocol for reading and acquiring the arbiter's vote for one hierarchy.

The arbiter is a passive voter: a record in external storage that nodes update by compare-and-swap.

Invariants:
- This node takes the arbiter's vote only if the vote is free, if this node already holds it, if the holder
  has since voted for this node in a later term (and so never counts the earlier term again), or if this node
  has seen the record unchanged for one promise duration. That duration is the lease duration plus the margin,
  extended by the clock drift allowance. It uses the longest of this node's timeouts, those that the holder
  reported and those in the record.
- The record's term never decreases, and each term has one candidate.
- Every write is conditional on the version that this node read, so a delayed write cannot overwrite a change
  by another node.
- Only a node with the newest voter list writes (`membership`).
- A node other than the owner never overwrites a newer register with an older one (see `needs_register` and
  `candidate`).
- At most one request is pending at a time.
- The record is not written while no node needs the vote, except to publish an ownerless register or a new
  voter list, or to end an extended lease.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from agent.core.authority.membership import is_outdated
from agent.core.authority.registers import is_newer
from agent.core.authority.state import ArbitrationLife
from agent.core.authority.voter import binds_ms
from agent.core.deadlines import Deadlines
from agent.core.effects import AskArbiter
from agent.core.enums import ArbiterOutcome
from agent.core.events import ArbiterAnswered
from agent.core.ids import FOREVER, NEVER, HierarchyId, Instant, NodeId, later
from agent.core.messages import ArbiterRecord, Register
from agent.core.model import Cluster, VoterList

READ_EVERY_MS = 30_000  # Routine reads let a candidate know the current version before a failover.
RETRY_MS = 100  # The minimum delay after a failed or conflicting request.
RETRY_CALMLY_MS = 5_000  # The retry interval for requests that are not urgent.


class Vote(NamedTuple):
    """A vote that the arbiter has granted to this node."""

    term: int
    asked_at: Instant
    for_ms: int  # The duration of the grant, counted from `requested_at`.


class Arbitration:
    """Reads the arbiter's record for one hierarchy, and acquires or renews its vote by conditional writes."""

    def __init__(
        self,
        hierarchy: HierarchyId,
        life: ArbitrationLife,
        me: NodeId,
        cluster: Cluster,
        *,
        binds_ms: Callable[[NodeId], int],
        next_request: Callable[[], int],
        voter_list: Callable[[], VoterList],
        deadlines: Deadlines,
    ) -> None:
        self._hierarchy, self._life, self._me, self._binds_ms = hierarchy, life, me, binds_ms
        self._cluster, self._next_request, self._deadlines = cluster, next_request, deadlines
        self._voter_list = voter_list

    @property
    def record(self) -> ArbiterRecord | None:
        """Return the arbiter's record as this node last saw it."""
        return self._life.record

    @property
    def trouble(self) -> str:
        """Return the error of the last request to the arbiter, or "" if the arbiter responded."""
        return self._life.trouble

    def is_asked(self, request: int) -> bool:
        """Return whether `request` is the id of the pending arbiter request."""
        return request == self._life.asked

    def highest_term(self) -> int:
        """Return the term of the arbiter's record, or 0 if it is missing or votes for this node."""
        record = self._life.record
        return record.term if record is not None and record.candidate != self._me else 0

    @property
    def is_ahead(self) -> bool:
        """Return whether the arbiter's record has a newer voter list, so this node must not write it."""
        record = self._life.record
        return record is not None and is_outdated(self._voter_list(), record.voter_list)

    @property
    def is_behind(self) -> bool:
        """Return whether the arbiter's record still lacks this node's voter list.

        During an arbiter migration, this is also true while the records of the two arbiters differ.
        """
        record, local_list = self._life.record, self._voter_list()
        if record is None:
            return self._life.read and local_list.number > 0
        return self._life.read and (local_list.number > record.voter_list.number or not record.is_whole)

    @property
    def shares_voter_list(self) -> bool:
        """Return whether the arbiter's record is known to have the same voter list as this node."""
        return self._life.read and not self.is_ahead and not self.is_behind

    def refresh(self, at: Instant, *, silent_at: Instant) -> list[AskArbiter]:
        """Read the arbiter's record periodically, and once when the owner falls silent (`silent_at`).

        The owner may have written the record since the last read. The wait for the arbiter's vote starts only
        when this node sees that write, so an early read shortens a failover.
        """
        due = self._refresh_at()
        if not self._life.asked and self._life.asked_at < silent_at:
            due = min(due, max(silent_at, self._life.next_at))
        return self._ask(at) if self._deadlines.passed(due, at) else []

    def _refresh_at(self) -> Instant:
        """Return the time of the next periodic read, or FOREVER while a request is pending."""
        state = self._life
        if state.asked:
            return FOREVER
        is_settled = state.read and not state.trouble and self.shares_voter_list
        interval_ms = READ_EVERY_MS if is_settled else RETRY_CALMLY_MS
        # The record has not yet been seen unchanged for a full promise duration.
        if state.read and state.known_at < self.free_at():
            interval_ms = min(interval_ms, self._binds_ms(self._me))
        is_first_request = state.asked_at == NEVER
        return max(state.next_at, NEVER if is_first_request else later(state.asked_at, interval_ms))

    def knows(self, at: Instant, within_ms: int) -> bool:
        """Return whether the cached arbiter record is at most `max_age_ms` old."""
        return self._life.read and not self._deadlines.passed(later(self._life.known_at, within_ms + 1), at)

    def read(self, at: Instant) -> list[AskArbiter]:
        """Read the arbiter's record now, unless a request is pending or the retry delay has not elapsed."""
        return self._ask(at) if self._may_ask(at) else []

    @property
    def is_long(self) -> bool:
        """Return whether the cached record states an extended lease, held by any node."""
        return self._life.record is not None and self._life.record.long

    @property
    def held_long(self) -> bool:
        """Return whether the cached record states an extended lease that this node holds."""
        record = self._life.record
        return record is not None and record.long and record.candidate == self._me

    def want(
        self, term: int, register: Register, at: Instant, *, is_over: bool, for_ms: int
    ) -> list[AskArbiter]:
        """Try to acquire or renew the arbiter's vote for this node in `term`, for `duration_ms`.

        `superseded` means that the current holder no longer counts the vote, so this node need not wait for
        it to expire. If the record has never been read, read it instead.
        """
        if not self._may_ask(at):
            return []
        if not self._life.read:
            return self._ask(at)
        if self.is_ahead:
            return self.refresh(at, silent_at=NEVER)
        if not (is_over or self._deadlines.passed(self.free_at(), at)) or self.highest_term() >= term:
            return []
        record = ArbiterRecord(
            register=register,
            term=term,
            candidate=self._me,
            runs_ms=for_ms + self._cluster.margin_ms,
            long=for_ms > self._cluster.heartbeat.dead_after_ms,
            voter_list=self._voter_list(),
        )
        return self._ask(at, record, for_ms)

    def lacks(self, register: Register) -> bool:
        """Return whether the arbiter lacks `register` and holds no vote for another node.

        A newer register in the record is never overwritten. This node has read that register, but would lose
        it if it crashed before persisting it.
        """
        record = self._life.record
        if record is None or not self._life.read:
            return True
        is_known = record.is_whole and record.register == register
        has_newer = is_newer(record.register, register, self._cluster.hierarchy(self._hierarchy))
        return record.candidate in {None, self._me} and not is_known and not has_newer

    def tell(self, register: Register, at: Instant) -> list[AskArbiter]:
        """Write the register of an unclaimed hierarchy to the arbiter, leaving the arbiter's vote free."""
        if not self.may_tell(at):
            return []
        if not self._life.read:
            return self._ask(at)
        if self.is_ahead:
            return self.refresh(at, silent_at=NEVER)
        term = max(register.term, self._life.record.term if self._life.record is not None else 0)
        record = ArbiterRecord(register=register, term=term, candidate=None, voter_list=self._voter_list())
        return self._ask(at, record)

    def free_at(self) -> Instant:
        """Return when this node may take the arbiter's vote, provided that the record does not change."""
        record = self._life.record
        if record is None or record.candidate in {None, self._me}:
            return NEVER
        return later(self._life.seen_at, max(self._binds_ms(record.candidate), binds_ms(record.runs_ms)))

    def answered(self, event: ArbiterAnswered) -> Vote | None:
        """Apply the result of the pending arbiter request, and return the granted vote or None."""
        state = self._life
        assert self.is_asked(event.request), event
        vote = Vote(state.asked_term, state.asked_at, state.asked_for_ms)
        state.asked = state.asked_term = state.asked_for_ms = 0
        if event.outcome in {ArbiterOutcome.UNANSWERED, ArbiterOutcome.REFUSED}:
            state.trouble, state.next_at = event.why or event.outcome.value, later(event.at, RETRY_MS)
            return None
        state.trouble, state.known_at = "", vote.asked_at
        if not state.read or event.version != state.version:
            state.read, state.record, state.version = True, event.record, event.version
            state.seen_at = event.at
        if event.outcome is ArbiterOutcome.CONFLICT:
            state.next_at = later(event.at, RETRY_MS)
            return None
        return vote if vote.term else None

    def may_tell(self, at: Instant) -> bool:
        """Return whether a non-urgent write may be sent now. After an error, such writes are delayed."""
        delay_ms = RETRY_CALMLY_MS if self._life.trouble else 0
        return self._may_ask(at) and self._deadlines.passed(later(self._life.asked_at, delay_ms), at)

    def _may_ask(self, at: Instant) -> bool:
        return not self._life.asked and self._deadlines.passed(self._life.next_at, at)

    def _ask(self, at: Instant, record: ArbiterRecord | None = None, for_ms: int = 0) -> list[AskArbiter]:
        state, request = self._life, self._next_request()
        state.asked, state.asked_at, state.asked_for_ms = request, at, for_ms
        state.asked_term = record.term if record is not None and record.candidate is not None else 0
        return [AskArbiter(request, self._hierarchy, record, state.version if record else None)]
