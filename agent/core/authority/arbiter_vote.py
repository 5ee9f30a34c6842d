"""This node's dealings with the arbiter over one hierarchy: an outside vote that only answers.

Keeps:
- the arbiter's vote is taken only from nobody, from this node itself, from a peer that has since voted
  for this node in a later term (it never again counts the earlier one), or from a record that this node
  has seen unchanged for as long as a voter would be bound (G and margin, stretched); of its own, those that
  the holder was heard to have and those that the record tells, the longest ones;
- its term only goes up, and of one term it has one candidate;
- every write is conditional on the version this node read, so a write that comes late changes
  nothing that somebody else has changed since; and only the newest list of voters writes (`voter_list`);
- a node that isn't the owner never writes an older register over a newer one (`lacks`, and `campaign`);
- one request at a time; it isn't written at all while nobody wants its vote.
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

READ_EVERY_MS = 30_000  # so that a candidate knows the newest version before it is urgent
RETRY_MS = 100  # when it is urgent
RETRY_CALMLY_MS = 5_000


class Vote(NamedTuple):
    """The arbiter's, for this node."""

    term: int
    asked_at: Instant
    for_ms: int  # it counts so long from then on


class Arbitration:
    """Reads and takes the arbiter's vote for one hierarchy."""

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
        """As this node last saw it."""
        return self._life.record

    @property
    def trouble(self) -> str:
        """Why it doesn't answer; empty if it does."""
        return self._life.trouble

    def is_asked(self, request: int) -> bool:
        """Is this the request under way?"""
        return request == self._life.asked

    def highest_term(self) -> int:
        """Of a vote of its for somebody else."""
        record = self._life.record
        return record.term if record is not None and record.candidate != self._me else 0

    @property
    def is_ahead(self) -> bool:
        """Was its record written by a newer list of voters than this node's? Then this node may not write."""
        record = self._life.record
        return record is not None and is_outdated(self._voter_list(), record.voter_list)

    @property
    def is_behind(self) -> bool:
        """Doesn't it know this node's list yet? Of two arbiters: either of them."""
        record, mine = self._life.record, self._voter_list()
        if record is None:
            return self._life.read and mine.number > 0
        return self._life.read and (mine.number > record.voter_list.number or not record.is_whole)

    @property
    def shares_voter_list(self) -> bool:
        """Is it known to go by the same voters as this node?"""
        return self._life.read and not self.is_ahead and not self.is_behind

    def refresh(self, at: Instant, *, silent_at: Instant) -> list[AskArbiter]:
        """Look at the record now and then, while it isn't urgent, and once when its holder falls silent.

        It may have written there since; how long that binds is counted from when it is seen.
        """
        due = self._refresh_at()
        if not self._life.asked and self._life.asked_at < silent_at:
            due = min(due, max(silent_at, self._life.next_at))
        return self._ask(at) if self._deadlines.passed(due, at) else []

    def _refresh_at(self) -> Instant:
        """When that is due; FOREVER while a request is under way."""
        life = self._life
        if life.asked:
            return FOREVER
        is_settled = life.read and not life.trouble and self.shares_voter_list
        every_ms = READ_EVERY_MS if is_settled else RETRY_CALMLY_MS
        if life.read and life.known_at < self.free_at():  # not seen unchanged for long enough yet
            every_ms = min(every_ms, self._binds_ms(self._me))
        first = life.asked_at == NEVER
        return max(life.next_at, NEVER if first else later(life.asked_at, every_ms))

    def knows(self, at: Instant, within_ms: int) -> bool:
        """Is what this node knows of the record no older than that?"""
        return self._life.read and not self._deadlines.passed(later(self._life.known_at, within_ms + 1), at)

    def read(self, at: Instant) -> list[AskArbiter]:
        """Look at the record now."""
        return self._ask(at) if self._may_ask(at) else []

    @property
    def is_long(self) -> bool:
        """Does its record say, as far as is known, that somebody holds it for longer than a grant?"""
        return self._life.record is not None and self._life.record.long

    @property
    def held_long(self) -> bool:
        """Is that this node?"""
        record = self._life.record
        return record is not None and record.long and record.candidate == self._me

    def want(
        self, term: int, register: Register, at: Instant, *, is_over: bool, for_ms: int
    ) -> list[AskArbiter]:
        """Try to get, or renew, its vote for this node in `term`; `is_over`: nobody counts what it holds."""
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
        """Would it take this register, and hasn't it got it? It gave its vote to nobody else.

        A newer one stays: this node has read that, and would forget it if it died before its disk has it.
        """
        record = self._life.record
        if record is None or not self._life.read:
            return True
        is_known = record.is_whole and record.register == register
        has_newer = is_newer(record.register, register, self._cluster.hierarchy(self._hierarchy))
        return record.candidate in {None, self._me} and not is_known and not has_newer

    def tell(self, register: Register, at: Instant) -> list[AskArbiter]:
        """Let it know a register that nobody claims; its vote is free after that."""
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
        """From when its vote may be taken, if nobody changes the record meanwhile."""
        record = self._life.record
        if record is None or record.candidate in {None, self._me}:
            return NEVER
        return later(self._life.seen_at, max(self._binds_ms(record.candidate), binds_ms(record.runs_ms)))

    def answered(self, event: ArbiterAnswered) -> Vote | None:
        """Take in an answer; None: it isn't the arbiter's vote for this node."""
        life = self._life
        assert self.is_asked(event.request), event
        vote = Vote(life.asked_term, life.asked_at, life.asked_for_ms)
        life.asked = life.asked_term = life.asked_for_ms = 0
        if event.outcome in {ArbiterOutcome.UNANSWERED, ArbiterOutcome.REFUSED}:
            life.trouble, life.next_at = event.why or event.outcome.value, later(event.at, RETRY_MS)
            return None
        life.trouble, life.known_at = "", vote.asked_at
        if not life.read or event.version != life.version:
            life.read, life.record, life.version = True, event.record, event.version
            life.seen_at = event.at
        if event.outcome is ArbiterOutcome.CONFLICT:
            life.next_at = later(event.at, RETRY_MS)
            return None
        return vote if vote.term else None

    def may_tell(self, at: Instant) -> bool:
        """Is it time for a write that isn't urgent?"""
        patience_ms = RETRY_CALMLY_MS if self._life.trouble else 0
        return self._may_ask(at) and self._deadlines.passed(later(self._life.asked_at, patience_ms), at)

    def _may_ask(self, at: Instant) -> bool:
        return not self._life.asked and self._deadlines.passed(self._life.next_at, at)

    def _ask(self, at: Instant, record: ArbiterRecord | None = None, for_ms: int = 0) -> list[AskArbiter]:
        life, request = self._life, self._next_request()
        life.asked, life.asked_at, life.asked_for_ms = request, at, for_ms
        life.asked_term = record.term if record is not None and record.candidate is not None else 0
        return [AskArbiter(request, self._hierarchy, record, life.version if record else None)]
