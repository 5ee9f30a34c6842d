"""Authority in mode `quorum = "majority"`: a lease by a majority of voters.

See the package's docstring for why it is safe. This module brings what happens to each hierarchy's seat:
as an owner (`tenure`), as a candidate (`campaign`), as a voter (`voting`). It keeps:
- HELD needs a majority's grants, and the register that says so on this node's disk;
- a grant is counted only with the very report that was sent with it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from agent.core.authority import candidate, membership_change, owner, rejoin, vote_requests
from agent.core.authority.contract import AuthorityMode, Standing
from agent.core.authority.election import ARBITER, Election, ElectionContext
from agent.core.authority.membership import adopted
from agent.core.authority.persistence import Ledger
from agent.core.authority.registers import held_back, is_newer, released
from agent.core.authority.state import Claim, Echo, QuorumLife, Stage
from agent.core.authority.voter import binds_ms
from agent.core.blocker import Blocker
from agent.core.deadlines import Deadlines
from agent.core.effects import Durable, Effect, Kind, Severity
from agent.core.enums import Trust
from agent.core.events import (
    ArbiterAnswered,
    Event,
    HeartbeatHeard,
    MessageHeard,
    Persisted,
    PersistFailed,
    ReportHeard,
)
from agent.core.ids import NEVER, HierarchyId, Instant, NodeId, later
from agent.core.messages import Register, Report, Stance, VoteReply, VoteRequest
from agent.core.model import Cluster, VoterList
from agent.core.phrases import say
from agent.core.state import OwnershipLife, PeerLife


class QuorumBased(AuthorityMode):
    """A node owns a hierarchy while a majority's grants to it last."""

    def __init__(
        self,
        me: NodeId,
        owned: OwnershipLife,
        life: QuorumLife,
        cluster: Cluster,
        *,
        peers: dict[NodeId, PeerLife],
        beside: Callable[[], Durable],  # what else is to be durable
        vocabulary: Callable[[], int],  # `NodeContext.vocabulary`
        deadlines: Deadlines,
    ) -> None:
        super().__init__(owned, Ledger(owned, self._durable, deadlines))
        self._me, self._life, self._cluster, self._peers, self._beside = me, life, cluster, peers, beside
        self._table = ElectionContext(
            me=me,
            cluster=cluster,
            owned=owned,
            life=life,
            peers=peers,
            ledger=self._ledger,
            deadlines=deadlines,
            vocabulary=vocabulary,
        )
        self._seats = {name: Election(name, each, self._table) for name, each in life.seats.items()}

    def step(self, event: Event) -> list[Effect]:
        """To each kind of event what is done about it."""
        match event:
            case HeartbeatHeard():
                return self._heard(event)
            case ReportHeard(at, peer):
                return self._reported(peer, at)
            case MessageHeard(at, peer, VoteRequest() as message):
                return self._asked(peer, message, at)
            case MessageHeard(at, peer, VoteReply() as message):
                return self._answered(peer, message, at)
            case ArbiterAnswered():
                return self._arbiter_answered(event)
            case Persisted(at, serial):
                return self._persisted(serial, at)
            case PersistFailed(at, serial, why):
                return self._persist_failed(serial, why, at)
            case _:
                return []

    # What the rest of the core asks

    def standing(self, hierarchy: HierarchyId, at: Instant) -> Standing:
        """HELD while a majority's grants last and the register of this term is durable."""
        seat = self._seats[hierarchy]
        claim = seat.life.claim
        if claim is None:
            return Standing.NONE
        if claim.stage is not Stage.OWNING or not self._ledger.holds(claim.serial):
            return Standing.SEEKING
        return Standing.HELD if seat.lease(claim).holds(at) else Standing.EXPIRED

    def reported_register(self, hierarchy: HierarchyId) -> Register:
        """The newest register that is on disk here."""
        return self._seats[hierarchy].told_register

    def stance(self, hierarchy: HierarchyId) -> Stance:
        """What heartbeats say: this node's claim, what it gave up, and its vote."""
        seat = self._seats[hierarchy]
        claim = seat.life.claim
        return Stance(
            claims=claim.lease.term if claim is not None and claim.stage is Stage.OWNING else 0,
            gave_up=seat.life.gave_up,
            vote=seat.told_vote,
        )

    def safe_until(self, hierarchy: HierarchyId) -> Instant:
        """The end of the grants, and the margin that every candidate waits beyond it."""
        seat = self._seats[hierarchy]
        claim = seat.life.claim
        if claim is None or claim.stage is not Stage.OWNING or not claim.renewed:
            return NEVER
        return later(seat.lease(claim).expires_at(), self._cluster.margin_ms)

    def agreed(self, hierarchy: HierarchyId) -> bool:
        """Would whoever wins a later term have heard of the register as it is now?"""
        return owner.agreed(self._seats[hierarchy])

    def why_unable(self) -> str:
        """A node that can't record its vote, or doesn't know its votes, can't take anything over."""
        return super().why_unable() or rejoin.why_unable(self._table, self._seats.values())

    def unheard_voters(self) -> tuple[NodeId, ...]:
        """Voters that a node which lost its memory has to hear first."""
        return rejoin.missing(self._table, self._seats.values())

    def confirm_off(self, voter: NodeId) -> None:
        """An operator confirms that one of them, or an owner, is off."""
        self._life.confirmed_off = (*dict.fromkeys((*self._life.confirmed_off, voter)),)
        if self._life.learning is not None and voter not in self._life.learning.heard:
            self._life.learning.heard.append(voter)

    def why_no_change(self, after: Cluster, at: Instant) -> str:
        """Why this node's next life may not go by those voters; empty if it may."""
        return membership_change.why_not(self._table, self._seats.values(), after, at)

    def seek(self, hierarchy: HierarchyId, at: Instant, trust: Trust = Trust.IN_SYNC) -> list[Effect]:
        """Begin a campaign if no promise and no earlier defeat stands against it."""
        return candidate.begin(self._seats[hierarchy], at, trust)

    def why_not(self, hierarchy: HierarchyId, at: Instant) -> Blocker | None:
        """A promise, an earlier defeat, or the lack of a majority."""
        return candidate.why_not(self._seats[hierarchy], at)

    def release(
        self, hierarchy: HierarchyId, at: Instant, *, successor: NodeId | None, held: bool
    ) -> list[Effect]:
        """Give the term up for good: what is told now can't be taken back."""
        seat = self._seats[hierarchy]
        seat.withdraw(at)
        seat.give_up(at)
        if seat.register.owner is None:  # nobody's: that an operator holds it is no new term's business
            return [seat.change(held_back(seat.register))] if held else []
        agreed = seat.register
        # Writes go on without the owner's own copy at once, agreed or not: that drop is never taken back.
        is_dropped = bool(agreed.in_sync) and self._me not in agreed.in_sync
        if self._life.learning is None and not is_dropped:  # else what is on disk here says less
            agreed = replace(agreed, in_sync=seat.life.kept.in_sync)  # not what only this node may know of
        persist = seat.change(released(agreed, successor=successor, held=held))
        text = say("released-held") if held else say("released", to=successor or say("any-node"))
        return [persist, seat.tell(Kind.OWNERSHIP_RELEASED, at, text)]

    def nothing_runs(self, hierarchy: HierarchyId, at: Instant) -> None:
        """Whoever is still bound by a term that is over is free."""
        self._seats[hierarchy].give_up(at)

    def amend(self, register: Register) -> list[Effect]:
        """The next revision, unless it says nothing new."""
        seat = self._seats[register.hierarchy]
        if register == seat.register:
            return []
        assert seat.life.claim is not None, seat.register
        return [seat.change(replace(register, revision=seat.register.revision + 1))]

    # What happens

    def _heard(self, event: HeartbeatHeard) -> list[Effect]:
        """Promises to the sender are renewed; its grants, if the heartbeat says so, counted."""
        effects, peer = self._note_times(event), self._peers[event.peer]
        self._was_on(event.peer)
        for seat in self._seats.values():
            said = seat.said(event.peer) if peer.incarnation == event.incarnation else None
            seat.voter.heard(event.peer, said[1].gave_up if said is not None else 0, event.at)
            if said is not None:
                effects += vote_requests.grant(seat, event.peer, said[1].claims, event.at)
        if event.answers is not None and event.revision is not None:
            if _is_at_hand(peer, event.incarnation, event.revision):
                self._count(event.peer, event.answers)
            else:  # its report may be on its way
                self._life.echoes[event.peer] = Echo(event.incarnation, event.revision, event.answers)
        return effects

    def _was_on(self, node: NodeId) -> None:
        """An operator's word that it is off is over."""
        if node in self._life.confirmed_off:
            self._life.confirmed_off = tuple(each for each in self._life.confirmed_off if each != node)

    def _note_times(self, event: HeartbeatHeard) -> list[Effect]:
        """How long its sender may run what it is granted.

        If it is longer than by this node's own times, it is on disk before a vote for the sender is told
        again; if it is shorter than before, it counts once whatever was granted for longer is over.
        """
        peer = self._peers[event.peer]
        if event.runs_ms >= peer.runs_ms:
            peer.runs_until = later(event.at, binds_ms(event.runs_ms))
        elif event.at < peer.runs_until:
            return []
        if event.runs_ms == peer.runs_ms:
            return []
        longer = event.runs_ms > max(peer.runs_ms, self._cluster.runs_ms)
        peer.runs_ms = event.runs_ms
        if longer and self._life.learning is not None:  # what was forgotten may have been a vote for it
            self._life.learning.bound_until = max(self._life.learning.bound_until, peer.runs_until)
        for seat in self._seats.values() if longer else ():
            if seat.voter.vote.candidate == event.peer:
                seat.life.voter.vote_serial = self._ledger.next_serial
        return [self._ledger.record()]

    def _reported(self, peer: NodeId, at: Instant) -> list[Effect]:
        """Count what waited for the report; be free of what the peer gave up."""
        effects = list[Effect]()
        if (report := self._peers[peer].report) is not None:
            effects += self._hear_voter_list(report.voter_list)
        if self._life.learning is not None and self._teaches(report):
            self._life.learning.heard = [*dict.fromkeys((*self._life.learning.heard, peer))]
        echo = self._life.echoes.pop(peer, None)
        if echo is not None and _is_at_hand(self._peers[peer], echo.incarnation, echo.revision):
            self._count(peer, echo.answers)
        for seat in self._seats.values():
            if (said := seat.said(peer)) is not None:
                seat.voter.candidate_gave_up(peer, said[1].gave_up, at)
                effects += vote_requests.grant(seat, peer, said[1].claims, at)
        return effects

    def _teaches(self, report: Report | None) -> bool:
        """Does it go by this node's voters? What one tells of others may be what those have overruled."""
        known = report.voter_list if report is not None else None
        return known is None or not known.number or known.mark == self._cluster.voters_mark

    def _asked(self, peer: NodeId, message: VoteRequest, at: Instant) -> list[Effect]:
        """A candidate wants this node's vote."""
        if (seat := self._seats.get(message.hierarchy)) is None:
            return []
        return [*self.hear(message.register, at), *vote_requests.asked(seat, peer, message, at)]

    def _answered(self, peer: NodeId, message: VoteReply, at: Instant) -> list[Effect]:
        """A voter answered this node's campaign."""
        if (seat := self._seats.get(message.hierarchy)) is None:
            return []
        return [*self.hear(message.register, at), *candidate.answered(seat, peer, message, at)]

    def _arbiter_answered(self, event: ArbiterAnswered) -> list[Effect]:
        """The arbiter's vote, its record, or its silence."""
        effects = list[Effect]()
        for seat in self._seats.values():
            if seat.arbiter is None or not seat.arbiter.is_asked(event.request):
                continue
            trouble, was_ahead = seat.arbiter.trouble, seat.arbiter.is_ahead
            vote = seat.arbiter.answered(event)
            if seat.arbiter.record is not None:
                effects += self._hear_voter_list(seat.arbiter.record.voter_list)
                effects += self.hear(seat.arbiter.record.register, event.at)
            claim = seat.life.claim
            if vote is not None and claim is not None and vote.term == claim.lease.term:
                seat.lease(claim).granted(ARBITER, vote.asked_at, vote.for_ms)
            if not trouble and seat.arbiter.trouble:
                text = say("arbiter-unavailable", why=seat.arbiter.trouble)
                effects.append(seat.tell(Kind.ARBITER_TROUBLE, event.at, text, Severity.ALARM))
            elif trouble and not seat.arbiter.trouble:
                effects.append(seat.tell(Kind.ARBITER_MENDED, event.at, say("arbiter-answers")))
            if seat.arbiter.is_ahead and not was_ahead:
                effects += membership_change.tell_outdated(seat, event.at)
        return effects

    def _hear_voter_list(self, other: VoterList | None) -> list[Effect]:
        """The same list may have a greater number: this node is new, or was away."""
        if (known := adopted(self._life.voter_list, other)) is self._life.voter_list:
            return []
        self._life.voter_list = known
        return [self._ledger.record()]

    def hear(self, register: Register, at: Instant) -> list[Effect]:
        """Believe the newest register; a claim to an older term is over."""
        seat, spec = self._seats[register.hierarchy], self._cluster.hierarchy(register.hierarchy)
        if not is_newer(register, seat.register, spec):
            return []
        claim = seat.life.claim
        if register.owner is not None and register.term > seat.register.term:
            self._was_on(register.owner)
            if claim is not None:
                claim.despite_owner = None
        if claim is not None and owner.outvotes(seat, claim, register, at):
            return owner.contradict(seat, register, at)
        owning = claim is not None and claim.stage is Stage.OWNING and register.term == claim.lease.term
        if claim is not None and owning and claim.renewed and register.owner is None:
            return owner.keep_on(seat, register, at)
        effects: list[Effect] = [seat.change(register)]
        mine = owning and register.owner == self._me  # an earlier life of this node said so and forgot
        if claim is not None and register.term >= claim.lease.term and not mine:
            effects += _end(seat, claim, at)
        if register.owner is None and register.successor == self._me:
            seat.invited(at)
        return effects

    def _persisted(self, serial: int, at: Instant) -> list[Effect]:
        """Votes recorded by then are told, and counted."""
        effects = self._ledger.persisted(serial, at)
        for seat in self._seats.values():
            seat.keep()
            claim = seat.life.claim
            if claim is not None and claim.stage is Stage.OWNING:
                effects += owner.adopt_vote(seat, claim)
            effects += vote_requests.answer(seat)
        return effects

    def _persist_failed(self, serial: int, why: str, at: Instant) -> list[Effect]:
        """No vote is told that isn't on disk; a campaign, or a victory, that isn't is over."""
        for seat in self._seats.values() if self._ledger.is_newest(serial) else ():
            claim = seat.life.claim
            if claim is not None and (claim.stage is Stage.RECORDING or not self._ledger.holds(claim.serial)):
                seat.withdraw(at)
        return self._ledger.persist_failed(why, say("voters-store-failed", why=why), at)

    def pass_time(self, at: Instant) -> list[Effect]:
        """Win, lose, renew, and look at the arbiter now and then."""
        effects = self._ledger.retry(at)
        if not self._ledger.has_begun:  # the number of this life's list of voters is given to no other one
            effects.append(self._ledger.record())
        if self._life.learning is not None:
            effects += rejoin.go_on(self._table, self._seats.values(), at)
        for seat in self._seats.values():
            claim = seat.life.claim
            if claim is None:
                seat.end_forgotten_terms()
                effects += seat.look(at)
            elif claim.stage is Stage.OWNING:
                effects += owner.go_on(seat, claim, at)
            else:
                effects += candidate.go_on(seat, claim, at)
        return effects

    def _durable(self) -> Durable:
        beside, votes = self._beside(), [each.voter.vote for each in self._life.seats.values()]
        return replace(
            beside,
            voter_list=self._life.voter_list,
            registers=(*self._owned.registers.values(), *beside.registers),
            votes=(*votes, *beside.votes),
            learning=self._life.learning is not None,
        )

    def _count(self, peer: NodeId, sent_at: Instant) -> None:
        """Count the grants that a heartbeat gives, which answers one of this node's, with its very report."""
        for seat in self._seats.values():
            claim = seat.life.claim
            if claim is None or claim.stage is Stage.RECORDING:
                continue
            said = seat.said(peer)
            if said is None or said[1].vote is None:
                continue
            if seat.grants_me(said[1]):
                seat.lease(claim).granted(peer, sent_at)
            elif said[1].vote.term >= claim.lease.term:
                seat.lease(claim).refused(peer)


def _end(seat: Election, claim: Claim, at: Instant) -> list[Effect]:
    """A term that isn't older has an owner, or had one: this claim is over."""
    if claim.stage is not Stage.OWNING:
        candidate.step_back(seat, at)  # to an owner, too, that this node doesn't hear and others do
        return []
    why = say("owned-since", owner=seat.register.owner or say("nobody"), term=seat.register.term)
    return owner.lose(seat, claim, why, at)


def _is_at_hand(peer: PeerLife, incarnation: int, revision: int) -> bool:
    """Is this the very report that is known of the peer?"""
    report = peer.report
    return peer.incarnation == incarnation and report is not None and report.revision == revision
