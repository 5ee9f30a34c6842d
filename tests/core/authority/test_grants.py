"""Property tests that compare `Lease` and `Voter` with naive models that store every covered millisecond."""

from dataclasses import dataclass, field

from hypothesis import given, settings
from hypothesis import strategies as some

from agent.core.authority.lease import Lease
from agent.core.authority.state import LeaseState, VoterState
from agent.core.authority.voter import DRIFT_PERCENT, Voter, promise_duration_ms
from agent.core.ids import HierarchyId, Instant, NodeId
from agent.core.incremental.deadlines import Deadlines
from agent.core.messages import VoteRecord

NAME = HierarchyId("h")
NODES = tuple(NodeId(each) for each in ("a", "b", "c", "d"))
GRANT_MS, MARGIN_MS = 20, 5
PROMISE_MS = promise_duration_ms(GRANT_MS + MARGIN_MS)
WHEN = some.integers(1, 150)


@dataclass
class ReferenceLease:
    """A reference model of `Lease` that stores the set of milliseconds covered by each voter's grants."""

    voters: int
    granted: dict[NodeId, set[int]] = field(default_factory=dict)

    def grant(self, voter: NodeId, sent_at: int) -> None:
        self.granted.setdefault(voter, set()).update(range(sent_at, sent_at + GRANT_MS))

    def refuse(self, voter: NodeId) -> None:
        self.granted.pop(voter, None)

    def holds(self, at: int) -> bool:
        """Return whether more than half of the voters, including the owner itself, have a grant that is valid
        at `at`.
        """
        return 1 + sum(any(each >= at for each in times) for times in self.granted.values()) > self.voters / 2


@dataclass
class ReferenceVoter:
    """A reference model of `Voter` that stores its vote and the set of milliseconds in which its promise
    binds.
    """

    term: int = 0
    candidate: NodeId | None = None
    bound: set[int] = field(default_factory=set)

    def bind(self, at: int) -> None:
        self.bound.update(range(at, at + PROMISE_MS))

    def heard(self, candidate: NodeId, gave_up: int, at: int) -> None:
        if candidate == self.candidate and gave_up < self.term:
            self.bind(at)

    def candidate_gave_up(self, candidate: NodeId, gave_up: int, at: int) -> None:
        if candidate == self.candidate and gave_up >= self.term:
            self.bound = {each for each in self.bound if each < at}

    def may_vote(self, candidate: NodeId, term: int, at: int) -> bool:
        if (candidate, term) == (self.candidate, self.term):
            return True
        free = candidate == self.candidate or not any(each >= at for each in self.bound)
        return term > self.term and free

    def cast(self, candidate: NodeId, term: int, at: int) -> None:
        self.term, self.candidate = term, candidate
        self.bind(at)


GRANTS = some.lists(some.tuples(some.sampled_from(["grant", "refuse"]), some.sampled_from(NODES[1:]), WHEN))


@settings(max_examples=400)
@given(steps=GRANTS, asked_at=WHEN, voters=some.integers(2, 5))
def test_lease_is_valid_exactly_while_majority_grants_it(
    steps: list[tuple[str, NodeId, int]], asked_at: int, voters: int
) -> None:
    lease, slow = Lease(LeaseState(term=1), voters, GRANT_MS, Deadlines()), ReferenceLease(voters)
    for what, voter, at in steps:
        if what == "grant":
            lease.add_grant(voter, Instant(at))
            slow.grant(voter, at)
        else:
            lease.drop_grant(voter)
            slow.refuse(voter)
    assert lease.is_valid(Instant(asked_at)) == slow.holds(asked_at)
    assert lease.is_valid(Instant(lease.expires_at() - 1)) or lease.expires_at() == 0
    assert not lease.is_valid(lease.expires_at())


STEPS = some.lists(
    some.tuples(
        some.sampled_from(["heard", "gave up", "asked"]),
        some.sampled_from(NODES),
        some.integers(0, 6),  # The term.
        some.integers(0, 15),  # The milliseconds since the previous step.
    ),
    max_size=40,
)


@settings(max_examples=400)
@given(steps=STEPS)
def test_voter_changes_candidate_only_when_no_promise_binds(
    steps: list[tuple[str, NodeId, int, int]],
) -> None:
    life = VoterState(vote=VoteRecord(hierarchy=NAME), bound_until=Instant(0))
    voter, slow, at, serial = Voter(life, lambda _candidate: PROMISE_MS, Deadlines()), ReferenceVoter(), 1, 0
    for what, node, term, later_ms in steps:
        at += later_ms
        if what == "heard":
            voter.handle_heartbeat(node, term, Instant(at))
            slow.heard(node, term, at)
        elif what == "gave up":
            voter.release_promise(node, term, Instant(at))
            slow.candidate_gave_up(node, term, at)
        elif slow.may_vote(node, term, at):
            assert voter.may_vote(node, term, Instant(at))
            serial += 1
            voter.cast(node, term, serial, Instant(at))
            slow.cast(node, term, at)
        for other in NODES:
            for asked in range(8):
                mine, its = voter.may_vote(other, asked, Instant(at)), slow.may_vote(other, asked, at)
                assert mine == its, (what, node, term, at, other, asked)


@settings(max_examples=400)
@given(
    rate=some.floats(1 / (1 + DRIFT_PERCENT / 100), 1 + DRIFT_PERCENT / 100),
    sent=some.integers(0, 10**6),
    way_ms=some.integers(0, 5_000),
    grant_ms=some.integers(30, 600_000),
    margin_ms=some.integers(20, 10_000),
)
def test_owner_self_fences_before_promise_expires_under_clock_drift(
    rate: float, sent: int, way_ms: int, grant_ms: int, margin_ms: int
) -> None:
    """Times are by the owner's clock. The voter's clock runs at `rate` and is rounded down to whole
    milliseconds.
    """
    harmless = sent + grant_ms + margin_ms
    heard = int((sent + way_ms) * rate)
    free = (heard + promise_duration_ms(grant_ms + margin_ms)) / rate
    assert free >= harmless
