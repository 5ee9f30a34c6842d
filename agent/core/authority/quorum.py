"""Authority for `quorum = "majority"`: a lease granted by a majority of voters.

This module routes events to each hierarchy's election, in which the node acts as an owner (`owner`), a
candidate (`candidate`) or a voter (`vote_requests`). The package docstring gives the safety argument.

Invariants:
- The status HELD requires unexpired grants from a majority, and that the register of the term is on this
  node's disk.
- A heartbeat's grant is counted only together with the exact report that the heartbeat refers to.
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
    """Authority mode in which a node may run a hierarchy while it has unexpired grants from a majority."""

    def __init__(
        self,
        me: NodeId,
        owned: OwnershipLife,
        life: QuorumLife,
        cluster: Cluster,
        *,
        peers: dict[NodeId, PeerLife],
        beside: Callable[[], Durable],  # Returns the rest of the node's durable state.
        vocabulary: Callable[[], int],  # Returns the highest protocol version that every node supports.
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
        self._seats = {
            name: Election(name, election_state, self._table) for name, election_state in life.seats.items()
        }

    def step(self, event: Event) -> list[Effect]:
        """Dispatch heartbeats, reports, vote messages, arbiter responses and disk write results."""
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
            case PersistFailed(at, serial, error):
                return self._persist_failed(serial, error, at)
            case _:
                return []

    # Queries and requests from the rest of the core

    def standing(self, hierarchy: HierarchyId, at: Instant) -> Standing:
        """Return the authority status. HELD requires a valid lease and a durable register for the term."""
        election = self._seats[hierarchy]
        claim = election.life.claim
        if claim is None:
            return Standing.NONE
        if claim.stage is not Stage.OWNING or not self._ledger.holds(claim.serial):
            return Standing.SEEKING
        return Standing.HELD if election.lease(claim).holds(at) else Standing.EXPIRED

    def reported_register(self, hierarchy: HierarchyId) -> Register:
        """Return the register for peers: the newest one on disk, or a release if the store has failed."""
        return self._seats[hierarchy].told_register

    def stance(self, hierarchy: HierarchyId) -> Stance:
        """Return the vote state for heartbeats: the owned term, the terms given up and the durable vote."""
        election = self._seats[hierarchy]
        claim = election.life.claim
        return Stance(
            claims=claim.lease.term if claim is not None and claim.stage is Stage.OWNING else 0,
            gave_up=election.life.gave_up,
            vote=election.told_vote,
        )

    def safe_until(self, hierarchy: HierarchyId) -> Instant:
        """Return the lease expiry plus the takeover margin that every candidate waits beyond it.

        Return NEVER unless this node is the owner and a majority has granted the lease in this run of the
        agent.
        """
        election = self._seats[hierarchy]
        claim = election.life.claim
        if claim is None or claim.stage is not Stage.OWNING or not claim.renewed:
            return NEVER
        return later(election.lease(claim).expires_at(), self._cluster.margin_ms)

    def agreed(self, hierarchy: HierarchyId) -> bool:
        """Return whether the register is durable on a majority, so that any later owner learns of it."""
        return owner.agreed(self._seats[hierarchy])

    def why_unable(self) -> str:
        """Return the reason (failed store or unfinished rejoin) why this node cannot take over, or ""."""
        return super().why_unable() or rejoin.why_unable(self._table, self._seats.values())

    def unheard_voters(self) -> tuple[NodeId, ...]:
        """Return the voters that must report before this node, which is new or lost its state, may vote."""
        return rejoin.missing(self._table, self._seats.values())

    def confirm_off(self, voter: NodeId) -> None:
        """Record an operator's confirmation that a node is off, so that a rejoin does not wait for it."""
        self._life.confirmed_off = (*dict.fromkeys((*self._life.confirmed_off, voter)),)
        if self._life.learning is not None and voter not in self._life.learning.heard:
            self._life.learning.heard.append(voter)

    def why_no_change(self, after: Cluster, at: Instant) -> str:
        """Return the reason why this agent may not restart with the voters of `after`, or "" if it may."""
        return membership_change.why_not(self._table, self._seats.values(), after, at)

    def seek(self, hierarchy: HierarchyId, at: Instant, trust: Trust = Trust.IN_SYNC) -> list[Effect]:
        """Start a campaign for the hierarchy, unless `campaign_blocker` reports a blocker."""
        return candidate.begin(self._seats[hierarchy], at, trust)

    def why_not(self, hierarchy: HierarchyId, at: Instant) -> Blocker | None:
        """Return the blocker of a new campaign, such as a promise, a backoff or too few voters, or None."""
        return candidate.why_not(self._seats[hierarchy], at)

    def release(
        self, hierarchy: HierarchyId, at: Instant, *, successor: NodeId | None, held: bool
    ) -> list[Effect]:
        """Give up the term and write an ownerless register. Once peers know, this cannot be undone."""
        election = self._seats[hierarchy]
        election.withdraw(at)
        election.give_up(at)
        if election.register.owner is None:  # An operator's hold on an ownerless hierarchy needs no new term.
            return [election.change(held_back(election.register))] if held else []
        register = election.register
        # Writes continue without the owner's own replica at once, even before that change is committed, so
        # its removal from the in-sync set is never reverted.
        is_dropped = bool(register.in_sync) and self._me not in register.in_sync
        # Otherwise use the durable in-sync set, because a newer one may be known only to this node. A
        # rejoining node is exempt, because its disk has less information than its memory.
        if self._life.learning is None and not is_dropped:
            register = replace(register, in_sync=election.life.kept.in_sync)
        persist = election.change(released(register, successor=successor, held=held))
        text = say("released-held") if held else say("released", to=successor or say("any-node"))
        return [persist, election.tell(Kind.OWNERSHIP_RELEASED, at, text)]

    def nothing_runs(self, hierarchy: HierarchyId, at: Instant) -> None:
        """Give up the ended terms now that nothing runs under them, which frees their voters."""
        self._seats[hierarchy].give_up(at)

    def amend(self, register: Register) -> list[Effect]:
        """Persist `register` as the next revision of the current term, unless it is unchanged."""
        election = self._seats[register.hierarchy]
        if register == election.register:
            return []
        assert election.life.claim is not None, election.register
        return [election.change(replace(register, revision=election.register.revision + 1))]

    # Event handlers

    def _heard(self, event: HeartbeatHeard) -> list[Effect]:
        """Extend this node's promises to the heartbeat's sender, and count the heartbeat's grants.

        Also vote for the sender if it owns a newer term and no promise prevents the vote.
        """
        effects, peer = self._note_times(event), self._peers[event.peer]
        self._was_on(event.peer)
        for election in self._seats.values():
            reported = election.said(event.peer) if peer.incarnation == event.incarnation else None
            election.voter.heard(event.peer, reported[1].gave_up if reported is not None else 0, event.at)
            if reported is not None:
                effects += vote_requests.grant(election, event.peer, reported[1].claims, event.at)
        if event.answers is not None and event.revision is not None:
            if _is_at_hand(peer, event.incarnation, event.revision):
                self._count(event.peer, event.answers)
            else:  # The matching report may still arrive.
                self._life.echoes[event.peer] = Echo(event.incarnation, event.revision, event.answers)
        return effects

    def _was_on(self, node: NodeId) -> None:
        """Discard an operator's confirmation that `node` is off, because the node has been active since."""
        if node in self._life.confirmed_off:
            self._life.confirmed_off = tuple(other for other in self._life.confirmed_off if other != node)

    def _note_times(self, event: HeartbeatHeard) -> list[Effect]:
        """Record how long the heartbeat's sender may run resources on one grant (its `runs_ms`).

        A value longer than both the previous one and this node's own is persisted before a vote for the
        sender is sent again. A shorter value takes effect only after all promises made under the longer one
        have expired.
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
        # The rejoining node may have forgotten a vote for the sender.
        if longer and self._life.learning is not None:
            self._life.learning.bound_until = max(self._life.learning.bound_until, peer.runs_until)
        for election in self._seats.values() if longer else ():
            if election.voter.vote.candidate == event.peer:
                election.life.voter.vote_serial = self._ledger.next_serial
        return [self._ledger.record()]

    def _reported(self, peer: NodeId, at: Instant) -> list[Effect]:
        """Apply a peer's new report to the voter list, the rejoin progress and every election.

        Count the heartbeat that was waiting for this report, end the promises for terms that the peer has
        given up, and vote for the peer if it owns a newer term.
        """
        effects = list[Effect]()
        if (report := self._peers[peer].report) is not None:
            effects += self._hear_voter_list(report.voter_list)
        if self._life.learning is not None and self._teaches(report):
            self._life.learning.heard = [*dict.fromkeys((*self._life.learning.heard, peer))]
        echo = self._life.echoes.pop(peer, None)
        if echo is not None and _is_at_hand(self._peers[peer], echo.incarnation, echo.revision):
            self._count(peer, echo.answers)
        for election in self._seats.values():
            if (reported := election.said(peer)) is not None:
                election.voter.candidate_gave_up(peer, reported[1].gave_up, at)
                effects += vote_requests.grant(election, peer, reported[1].claims, at)
        return effects

    def _teaches(self, report: Report | None) -> bool:
        """Return whether a report counts toward this node's rejoin, which requires the same voter list.

        A peer with a different list may report state that the current voters have since superseded. A report
        that names no list, or list number 0, also counts.
        """
        peer_list = report.voter_list if report is not None else None
        return peer_list is None or not peer_list.number or peer_list.mark == self._cluster.voters_mark

    def _asked(self, peer: NodeId, message: VoteRequest, at: Instant) -> list[Effect]:
        """Merge the register in a candidate's vote request, and then decide on the vote."""
        if (election := self._seats.get(message.hierarchy)) is None:
            return []
        return [*self.hear(message.register, at), *vote_requests.asked(election, peer, message, at)]

    def _answered(self, peer: NodeId, message: VoteReply, at: Instant) -> list[Effect]:
        """Merge the register in a voter's reply, and then apply the reply to this node's campaign."""
        if (election := self._seats.get(message.hierarchy)) is None:
            return []
        return [*self.hear(message.register, at), *candidate.answered(election, peer, message, at)]

    def _arbiter_answered(self, event: ArbiterAnswered) -> list[Effect]:
        """Apply an arbiter response: merge the record, count a grant, and report failure or recovery."""
        effects = list[Effect]()
        for election in self._seats.values():
            if election.arbiter is None or not election.arbiter.is_asked(event.request):
                continue
            previous_error, was_ahead = election.arbiter.trouble, election.arbiter.is_ahead
            vote = election.arbiter.answered(event)
            if election.arbiter.record is not None:
                effects += self._hear_voter_list(election.arbiter.record.voter_list)
                effects += self.hear(election.arbiter.record.register, event.at)
            claim = election.life.claim
            if vote is not None and claim is not None and vote.term == claim.lease.term:
                election.lease(claim).granted(ARBITER, vote.asked_at, vote.for_ms)
            if not previous_error and election.arbiter.trouble:
                text = say("arbiter-unavailable", why=election.arbiter.trouble)
                effects.append(election.tell(Kind.ARBITER_TROUBLE, event.at, text, Severity.ALARM))
            elif previous_error and not election.arbiter.trouble:
                effects.append(election.tell(Kind.ARBITER_MENDED, event.at, say("arbiter-answers")))
            if election.arbiter.is_ahead and not was_ahead:
                effects += membership_change.tell_outdated(election, event.at)
        return effects

    def _hear_voter_list(self, other: VoterList | None) -> list[Effect]:
        """Adopt and persist the number of another voter's list, if it is the same list numbered higher.

        This happens when this node is new or has missed membership changes.
        """
        if (merged := adopted(self._life.voter_list, other)) is self._life.voter_list:
            return []
        self._life.voter_list = merged
        return [self._ledger.record()]

    def hear(self, register: Register, at: Instant) -> list[Effect]:
        """Adopt a received register if it is newer than the local one, and end a claim that it supersedes.

        An owner keeps its claim if the register conflicts with its valid lease, or if the register is a
        release from its own previous run and the lease has since been renewed.
        """
        election, spec = self._seats[register.hierarchy], self._cluster.hierarchy(register.hierarchy)
        if not is_newer(register, election.register, spec):
            return []
        claim = election.life.claim
        if register.owner is not None and register.term > election.register.term:
            self._was_on(register.owner)
            if claim is not None:
                claim.despite_owner = None
        if claim is not None and owner.outvotes(election, claim, register, at):
            return owner.contradict(election, register, at)
        owning = claim is not None and claim.stage is Stage.OWNING and register.term == claim.lease.term
        if claim is not None and owning and claim.renewed and register.owner is None:
            return owner.keep_on(election, register, at)
        effects: list[Effect] = [election.change(register)]
        # A previous run of this agent wrote the register, and this run does not remember it.
        is_own = owning and register.owner == self._me
        if claim is not None and register.term >= claim.lease.term and not is_own:
            effects += _end(election, claim, at)
        if register.owner is None and register.successor == self._me:
            election.invited(at)
        return effects

    def _persisted(self, serial: int, at: Instant) -> list[Effect]:
        """Handle a completed disk write: adopt newly durable votes and send the pending vote replies."""
        effects = self._ledger.persisted(serial, at)
        for election in self._seats.values():
            election.keep()
            claim = election.life.claim
            if claim is not None and claim.stage is Stage.OWNING:
                effects += owner.adopt_vote(election, claim)
            effects += vote_requests.answer(election)
        return effects

    def _persist_failed(self, serial: int, why: str, at: Instant) -> list[Effect]:
        """Handle a failed disk write: withdraw each claim whose own vote or winning register is not on disk.

        Claims are kept if a newer write is still pending, because that write contains the same state.
        """
        for election in self._seats.values() if self._ledger.is_newest(serial) else ():
            claim = election.life.claim
            if claim is not None and (claim.stage is Stage.RECORDING or not self._ledger.holds(claim.serial)):
                election.withdraw(at)
        return self._ledger.persist_failed(why, say("voters-store-failed", why=why), at)

    def pass_time(self, at: Instant) -> list[Effect]:
        """Retry a failed disk write, advance a rejoin, campaigns and lease renewals, and poll the arbiter."""
        effects = self._ledger.retry(at)
        # Persist the voter list at startup, so that its number is never reused for a different list.
        if not self._ledger.has_begun:
            effects.append(self._ledger.record())
        if self._life.learning is not None:
            effects += rejoin.go_on(self._table, self._seats.values(), at)
        for election in self._seats.values():
            claim = election.life.claim
            if claim is None:
                election.end_forgotten_terms()
                effects += election.look(at)
            elif claim.stage is Stage.OWNING:
                effects += owner.go_on(election, claim, at)
            else:
                effects += candidate.go_on(election, claim, at)
        return effects

    def _durable(self) -> Durable:
        other, votes = (
            self._beside(),
            [election_state.voter.vote for election_state in self._life.seats.values()],
        )
        return replace(
            other,
            voter_list=self._life.voter_list,
            registers=(*self._owned.registers.values(), *other.registers),
            votes=(*votes, *other.votes),
            learning=self._life.learning is not None,
        )

    def _count(self, peer: NodeId, sent_at: Instant) -> None:
        """Count the grants in the peer's report, starting from this node's heartbeat sent at `sent_at`.

        The caller has verified that the peer's echo of that heartbeat refers to exactly this report.
        """
        for election in self._seats.values():
            claim = election.life.claim
            if claim is None or claim.stage is Stage.RECORDING:
                continue
            reported = election.said(peer)
            if reported is None or reported[1].vote is None:
                continue
            if election.grants_me(reported[1]):
                election.lease(claim).granted(peer, sent_at)
            elif reported[1].vote.term >= claim.lease.term:
                election.lease(claim).refused(peer)


def _end(seat: Election, claim: Claim, at: Instant) -> list[Effect]:
    """End this node's claim because it has adopted a superseding register of the same or a later term."""
    if claim.stage is not Stage.OWNING:
        # The owner may be a node that other voters can reach and this node cannot.
        candidate.step_back(seat, at)
        return []
    reason = say("owned-since", owner=seat.register.owner or say("nobody"), term=seat.register.term)
    return owner.lose(seat, claim, reason, at)


def _is_at_hand(peer: PeerLife, incarnation: int, revision: int) -> bool:
    """Return whether the stored report of the peer has exactly this incarnation and revision."""
    report = peer.report
    return peer.incarnation == incarnation and report is not None and report.revision == revision
