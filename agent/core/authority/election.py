"""One hierarchy's election state on this node: its vote, its claim and its view of the arbiter.

The roles of owner (`owner.py`), candidate (`candidate.py`) and voter (`vote_requests.py`) share this state.

Invariants:
- A claim exists only while this node's own vote is for itself.
- A term that has ended never counts again in this incarnation. It is released, and peers may learn that,
  once nothing runs under it.
- A register is sent to peers only after it is durable here, so no peer relies on one that can be lost.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from agent.core.authority.arbiter_vote import Arbitration
from agent.core.authority.lease import Lease
from agent.core.authority.persistence import Ledger
from agent.core.authority.state import Claim, LeaseLife, QuorumLife, SeatLife, Stage
from agent.core.authority.voter import Voter, binds_ms, fresh
from agent.core.deadlines import Deadlines
from agent.core.effects import Effect, Kind, Notify, Persist, Severity, notify
from agent.core.enums import PeerStanding
from agent.core.ids import NEVER, HierarchyId, Instant, NodeId, later
from agent.core.messages import Register, Report, Stance, VoteRecord
from agent.core.model import Cluster
from agent.core.phrases import Phrase
from agent.core.state import OwnershipLife, PeerLife

Sayings = dict[HierarchyId, tuple[Register, Stance]]
ARBITER = NodeId("(arbiter)")  # the name of its vote; no node can be called so


@dataclass(frozen=True, kw_only=True)
class ElectionContext:
    """What all seats of a node have in common."""

    me: NodeId
    cluster: Cluster
    owned: OwnershipLife
    life: QuorumLife
    peers: dict[NodeId, PeerLife]
    ledger: Ledger
    deadlines: Deadlines
    vocabulary: Callable[[], int]  # what every node of the cluster knows
    sayings: dict[NodeId, tuple[Report, Sayings]] = field(default_factory=dict)  # by the newest report

    @property
    def grant_ms(self) -> int:
        """G: how long a grant lasts."""
        return self.cluster.heartbeat.dead_after_ms

    @property
    def ask_every_ms(self) -> int:
        """How often a candidate repeats its question."""
        return max(10, self.grant_ms // 100)

    def binds_ms(self, candidate: NodeId) -> int:
        """How long a promise to a node binds: for as long as it may run by it, here or there."""
        peer = self.peers.get(candidate)
        return binds_ms(max(self.cluster.runs_ms, peer.runs_ms if peer is not None else 0))

    def alive(self) -> list[NodeId]:
        """The peers that answer."""
        return [name for name, peer in self.peers.items() if peer.standing is PeerStanding.ALIVE]

    def said(self, peer: NodeId) -> Sayings:
        """What a peer last said; its report is taken apart once, not with every heartbeat."""
        report = self.peers[peer].report
        if report is None:
            return {}
        known = self.sayings.get(peer)
        if known is None or known[0] is not report:
            said = {
                each.register.hierarchy: (each.register, each.stance)
                for each in report.hierarchies
                if each.stance is not None
            }
            known = self.sayings[peer] = report, said
        return known[1]

    def votes_lacking(self) -> int:
        """How many a majority lacks if this node and every peer that answers vote alike; 0 or less: none."""
        return self.cluster.voters // 2 - len(self.alive())

    def next_request(self) -> int:
        """The id of a request to the arbiter."""
        self.life.request += 1
        return self.life.request


class Election:
    """See the module."""

    def __init__(self, name: HierarchyId, life: SeatLife, table: ElectionContext) -> None:
        self.name, self.life, self.table = name, life, table
        self.voter = Voter(life.voter, table.binds_ms, table.deadlines)
        self._lease: Lease | None = None
        self.arbiter = (
            Arbitration(
                name,
                life.arbiter,
                table.me,
                table.cluster,
                binds_ms=table.binds_ms,
                next_request=table.next_request,
                voter_list=lambda: table.life.voter_list,
                deadlines=table.deadlines,
            )
            if table.cluster.arbiter
            else None
        )

    @property
    def register(self) -> Register:
        """The newest that this node knows."""
        return self.table.owned.registers[self.name]

    @property
    def register_is_durable(self) -> bool:
        """Is it on disk here?"""
        return self.table.ledger.holds(self.life.voter.register_serial)

    @property
    def told_register(self) -> Register:
        """As others may hear it: what is on disk, and a release also where the store has failed."""
        gone = self.table.ledger.failed and self.register.owner is None
        return self.register if gone or self.register_is_durable else self.life.kept

    @property
    def told_vote(self) -> VoteRecord | None:
        """This node's vote as others may hear it: None while it isn't durable, or isn't known any more."""
        known = self.table.life.learning is None and self.table.ledger.holds(self.life.voter.vote_serial)
        return self.voter.vote if known else None

    def lease(self, claim: Claim) -> Lease:
        """The grants that a claim rests on; one for as long as the claim is the same."""
        if self._lease is None or self._lease.life is not claim.lease:
            table = self.table
            self._lease = Lease(claim.lease, table.cluster.voters, table.grant_ms, table.deadlines)
        return self._lease

    def said(self, peer: NodeId) -> tuple[Register, Stance] | None:
        """What a peer last said of this hierarchy."""
        return self.table.said(peer).get(self.name)

    def grants_me(self, stance: Stance) -> bool:
        """Does that voter grant a term that this node hasn't given up?"""
        vote = stance.vote
        return vote is not None and vote.candidate == self.table.me and vote.term > self.life.ended

    def cast(self, candidate: NodeId, term: int, at: Instant) -> Persist:
        """Vote; it is told once it is on disk."""
        self.voter.cast(candidate, term, self.table.ledger.next_serial, at)
        return self.table.ledger.record()

    def change(self, register: Register) -> Persist:
        """Put another register in the place of this one."""
        self.table.owned.registers[self.name] = register
        self.life.voter.register_serial = self.table.ledger.next_serial
        return self.table.ledger.record()

    def keep(self) -> None:
        """A record is on disk: perhaps the register's."""
        if self.register_is_durable:
            self.life.kept = self.register

    def end_claim(self, until_term: int = 0) -> None:
        """Never again count a grant of its term. Something may run by it yet: the voters stay bound."""
        self.life.claim = None
        self.life.ended = max(self.voter.vote.term, until_term, self.life.ended)

    def give_up(self, at: Instant) -> None:
        """Nothing runs here by any term that has ended: this node's voters are free, itself as well."""
        if self.may_run_yet:
            self.life.gave_up = self.life.ended
            self.voter.candidate_gave_up(self.table.me, self.life.gave_up, at)

    def end_forgotten_terms(self) -> None:
        """Those in which peers still vote for this node, which claims none: its heartbeats bind them.

        It gives them up when it has seen that nothing runs here.
        """
        assert self.life.claim is None, self.life.claim
        for peer in self.table.peers:
            said = self.said(peer)
            if said is not None and (vote := said[1].vote) is not None and vote.candidate == self.table.me:
                self.life.ended = max(self.life.ended, vote.term)

    def withdraw(self, at: Instant, until_term: int = 0) -> None:
        """Both at once, for a claim by which nothing runs."""
        if self.life.claim is not None:
            self.end_claim(until_term)
            self.give_up(at)

    @property
    def may_run_yet(self) -> bool:
        """May something run here by a term that has ended?"""
        return self.life.gave_up < self.life.ended

    @property
    def arbiters_vote_is_over(self) -> bool:
        """Has the candidate of the arbiter's record voted for this node in a later term since?

        Then no life of it counts that record again: the vote is durable, and a claim needs one of its own.
        """
        record = self.arbiter.record if self.arbiter is not None else None
        if record is None or not record.is_whole or record.candidate not in self.table.peers:
            return False
        said = self.said(record.candidate)
        vote = said[1].vote if said is not None else None
        return vote is not None and vote.candidate == self.table.me and vote.term > record.term

    def want_arbiter(self, term: int, at: Instant, for_ms: int) -> list[Effect]:
        """Ask for the arbiter's vote in that term, to be held so long, if it may be had."""
        assert self.arbiter is not None, self.name
        is_over = self.arbiters_vote_is_over
        return [*self.arbiter.want(term, self.told_register, at, is_over=is_over, for_ms=for_ms)]

    def pause(self, at: Instant, ms: int) -> None:
        """No campaign before that; each node waits another while, so that two don't meet for ever."""
        position = self.table.cluster.nodes.index(self.table.me) + 1
        self.life.retry_at = later(at, ms * position)

    def invited(self, at: Instant) -> None:
        """It was released to this node: nobody else asks for it, so what campaigns came to counts no more."""
        self.life.denials = self.life.refusals = 0
        self.life.retry_at = min(self.life.retry_at, at)

    @property
    def owes_word(self) -> bool:
        """Is it nobody's, and the arbiter doesn't know while a node is away?

        That node may come back with nobody but the arbiter and an old register. It would start what an
        operator holds out of service, or what has another name by now.
        """
        register, table = self.told_register, self.table
        if self.arbiter is None or register.owner is not None or not register.term or self.may_run_yet:
            return False
        away = len(table.alive()) < len(table.peers)
        return away and table.life.learning is None and self.arbiter.lacks(register)

    def look(self, at: Instant) -> list[Effect]:
        """Read the arbiter's record now and then, while it isn't urgent; or tell it what it has to know."""
        if self.arbiter is None:
            return []
        if self.owes_word or self._owes_voter_list(at):
            return [*self.arbiter.tell(self.told_register, at)]
        return [*self.arbiter.refresh(at, silent_at=self._silent_at())]

    def _owes_voter_list(self, at: Instant) -> bool:
        """Doesn't the arbiter know by whom this is decided, though nobody else can tell it?"""
        if self.arbiter is None or not self.arbiter.is_behind or not self._is_unclaimed:
            return False
        is_free = self.table.deadlines.passed(self.arbiter.free_at(), at)
        return (
            is_free and self.register_is_durable and self.table.life.learning is None and not self.may_run_yet
        )

    @property
    def _is_unclaimed(self) -> bool:
        """Is its owner gone, or is there none? Another machine may have its name, and know nothing of it."""
        owner, table = self.register.owner, self.table
        if owner not in table.cluster.nodes or owner in table.life.confirmed_off:
            return True
        said = self.said(owner) if owner in table.alive() else None
        if said is None or said[1].claims:
            return False
        report = table.peers[owner].report
        known = report.voter_list if report is not None else None
        return known is not None and known.mark == table.life.voter_list.mark

    def _silent_at(self) -> Instant:
        """When two heartbeats of the peer that this node votes for are missed; NEVER: it votes for itself."""
        candidate, table = self.voter.vote.candidate, self.table
        if candidate not in table.peers:
            return NEVER
        missed_ms = table.cluster.heartbeat.interval_ms * 5 // 2
        silent_at = later(self.voter.free_at(), missed_ms - table.binds_ms(candidate))
        if silent_at <= self.life.arbiter.asked_at:
            said = self.said(candidate)
            if said is None or said[1].gave_up < self.voter.vote.term:
                table.deadlines.hope()  # after its next heartbeat it can fall silent anew
        return silent_at

    def tell(self, kind: Kind, at: Instant, says: Phrase, severity: Severity = Severity.INFO) -> Notify:
        """Tell people about this hierarchy."""
        return notify(at, kind, severity, says, hierarchy=self.name)


def begin_seat(
    cluster: Cluster,
    me: NodeId,
    register: Register,
    *,
    vote: VoteRecord,
    at: Instant,
    peers: Iterable[PeerLife],
) -> SeatLife:
    """A voter that has just started; what it owned in this boot it asks to be granted anew.

    Every other term up to its vote's it gives up once more: a voter may have missed that.
    """
    binds = binds_ms(max([cluster.runs_ms, *(peer.runs_ms for peer in peers)]))
    life = SeatLife(fresh(vote, at, binds), register)
    if register.owner == me and vote.candidate == me and vote.term >= register.term:
        patience_ms = cluster.heartbeat.dead_after_ms
        life.claim = Claim(
            LeaseLife(register.term), Stage.OWNING, since=at, expired_since=at, patience_ms=patience_ms
        )
    elif vote.candidate is not None:  # never won, or another's for long; or it voted for another since
        life.ended = life.gave_up = vote.term
    return life
