"""One hierarchy's election state on this node: its vote, its claim and its view of the arbiter.

The roles of owner (`owner.py`), candidate (`candidate.py`) and voter (`vote_requests.py`) share this state.

Invariants:
- A claim exists only while this node's own vote is for itself.
- A term that has ended never counts again in this incarnation. The node gives the term up, which peers can
  see, only once nothing runs under it.
- A register is sent to peers only after it is durable on this node, so no peer relies on a register that can
  be lost. The exception is a release while the store has failed.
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
ARBITER = NodeId("(arbiter)")  # The arbiter's name as a voter. It is not a valid node name.


@dataclass(frozen=True, kw_only=True)
class ElectionContext:
    """Configuration, peer state and services that the elections of all hierarchies on one node share."""

    me: NodeId
    cluster: Cluster
    owned: OwnershipLife
    life: QuorumLife
    peers: dict[NodeId, PeerLife]
    ledger: Ledger
    deadlines: Deadlines
    vocabulary: Callable[[], int]  # Returns the highest protocol version that every node supports.
    sayings: dict[NodeId, tuple[Report, Sayings]] = field(default_factory=dict)  # Cache for `peer_states`.

    @property
    def grant_ms(self) -> int:
        """Return the lease duration, which is the time for which an owner counts a grant."""
        return self.cluster.heartbeat.dead_after_ms

    @property
    def ask_every_ms(self) -> int:
        """Return the interval at which a candidate retransmits its vote request."""
        return max(10, self.grant_ms // 100)

    def binds_ms(self, candidate: NodeId) -> int:
        """Return how long a grant to `candidate` binds this voter, by the longer of their timeouts."""
        peer = self.peers.get(candidate)
        return binds_ms(max(self.cluster.runs_ms, peer.runs_ms if peer is not None else 0))

    def alive(self) -> list[NodeId]:
        """Return the peers whose heartbeats this node currently receives."""
        return [name for name, peer in self.peers.items() if peer.standing is PeerStanding.ALIVE]

    def said(self, peer: NodeId) -> Sayings:
        """Return the register and the vote state of each hierarchy from the peer's latest report.

        The result is cached per report, so it is not rebuilt for every heartbeat.
        """
        report = self.peers[peer].report
        if report is None:
            return {}
        cached = self.sayings.get(peer)
        if cached is None or cached[0] is not report:
            states = {
                entry.register.hierarchy: (entry.register, entry.stance)
                for entry in report.hierarchies
                if entry.stance is not None
            }
            cached = self.sayings[peer] = report, states
        return cached[1]

    def votes_lacking(self) -> int:
        """Return how many votes this node and its live peers lack for a majority (0 or less: none)."""
        return self.cluster.voters // 2 - len(self.alive())

    def next_request(self) -> int:
        """Allocate the id for a new request to the arbiter."""
        self.life.request += 1
        return self.life.request


class Election:
    """One hierarchy's election state, with the operations that the owner, candidate and voter roles share."""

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
        """Return the newest ownership register that this node knows for the hierarchy."""
        return self.table.owned.registers[self.name]

    @property
    def register_is_durable(self) -> bool:
        """Return whether the newest register is on this node's disk."""
        return self.table.ledger.holds(self.life.voter.register_serial)

    @property
    def told_register(self) -> Register:
        """Return the register that may be sent to other voters, which is the newest one on disk.

        If the store has failed, an ownerless register (a release) is returned although it is not on disk.
        """
        is_unsaved_release = self.table.ledger.failed and self.register.owner is None
        return self.register if is_unsaved_release or self.register_is_durable else self.life.kept

    @property
    def told_vote(self) -> VoteRecord | None:
        """Return the vote to send to peers, or None if it is not durable or the node is rejoining."""
        is_reportable = self.table.life.learning is None and self.table.ledger.holds(
            self.life.voter.vote_serial
        )
        return self.voter.vote if is_reportable else None

    def lease(self, claim: Claim) -> Lease:
        """Return the `Lease` that tracks the claim's grants, cached for as long as the claim lasts."""
        if self._lease is None or self._lease.life is not claim.lease:
            shared = self.table
            self._lease = Lease(claim.lease, shared.cluster.voters, shared.grant_ms, shared.deadlines)
        return self._lease

    def said(self, peer: NodeId) -> tuple[Register, Stance] | None:
        """Return the register and the vote state that the peer last reported for this hierarchy, if any."""
        return self.table.said(peer).get(self.name)

    def grants_me(self, stance: Stance) -> bool:
        """Return whether a peer's vote is for this node, in a term that this node has not ended."""
        vote = stance.vote
        return vote is not None and vote.candidate == self.table.me and vote.term > self.life.ended

    def cast(self, candidate: NodeId, term: int, at: Instant) -> Persist:
        """Vote for `candidate` in `term`. The returned disk write must finish before the vote is sent."""
        self.voter.cast(candidate, term, self.table.ledger.next_serial, at)
        return self.table.ledger.record()

    def change(self, register: Register) -> Persist:
        """Replace the hierarchy's register and return the disk write that persists the new one."""
        self.table.owned.registers[self.name] = register
        self.life.voter.register_serial = self.table.ledger.next_serial
        return self.table.ledger.record()

    def keep(self) -> None:
        """Remember the current register as the newest durable one, if its disk write has completed."""
        if self.register_is_durable:
            self.life.kept = self.register

    def end_claim(self, until_term: int = 0) -> None:
        """Drop the claim, and never again count a grant up to the term of this node's vote or `until_term`.

        Resources may still be running under the claim, so the voters stay bound until `give_up` is called.
        """
        self.life.claim = None
        self.life.ended = max(self.voter.vote.term, until_term, self.life.ended)

    def give_up(self, at: Instant) -> None:
        """Give up all ended terms, which frees their voters, including this node, from their promises.

        The caller guarantees that nothing runs on this node under those terms.
        """
        if self.may_run_yet:
            self.life.gave_up = self.life.ended
            self.voter.candidate_gave_up(self.table.me, self.life.gave_up, at)

    def end_forgotten_terms(self) -> None:
        """End every term in which a peer still votes for this node although this node has no claim.

        This node's heartbeats keep such peers bound. The node gives the terms up once it has verified that no
        resource of the hierarchy is running locally.
        """
        assert self.life.claim is None, self.life.claim
        for peer in self.table.peers:
            reported = self.said(peer)
            if (
                reported is not None
                and (vote := reported[1].vote) is not None
                and vote.candidate == self.table.me
            ):
                self.life.ended = max(self.life.ended, vote.term)

    def withdraw(self, at: Instant, until_term: int = 0) -> None:
        """End the current claim, if any, and give up its term. Nothing may be running under the claim."""
        if self.life.claim is not None:
            self.end_claim(until_term)
            self.give_up(at)

    @property
    def may_run_yet(self) -> bool:
        """Return whether resources may still be running on this node under a term that has ended."""
        return self.life.gave_up < self.life.ended

    @property
    def arbiters_vote_is_over(self) -> bool:
        """Return whether the holder of the arbiter's vote has since voted for this node in a later term.

        No incarnation of the holder can then count the arbiter's record again, because the holder's vote is
        durable and a claim requires a vote for oneself.
        """
        record = self.arbiter.record if self.arbiter is not None else None
        if record is None or not record.is_whole or record.candidate not in self.table.peers:
            return False
        reported = self.said(record.candidate)
        vote = reported[1].vote if reported is not None else None
        return vote is not None and vote.candidate == self.table.me and vote.term > record.term

    def want_arbiter(self, term: int, at: Instant, for_ms: int) -> list[Effect]:
        """Request the arbiter's vote in `term` for `duration_ms`, if the vote is available to this node."""
        assert self.arbiter is not None, self.name
        superseded = self.arbiters_vote_is_over
        return [*self.arbiter.want(term, self.told_register, at, is_over=superseded, for_ms=for_ms)]

    def pause(self, at: Instant, ms: int) -> None:
        """Delay the next campaign by `ms` times this node's position in the cluster's node list.

        Each node waits for a different time, so that two candidates do not keep splitting the vote.
        """
        position = self.table.cluster.nodes.index(self.table.me) + 1
        self.life.retry_at = later(at, ms * position)

    def invited(self, at: Instant) -> None:
        """Reset the campaign backoff after a handover to this node, for which no other node competes."""
        self.life.denials = self.life.refusals = 0
        self.life.retry_at = min(self.life.retry_at, at)

    @property
    def owes_word(self) -> bool:
        """Return whether the arbiter must be sent an ownerless register because a peer is unreachable.

        That peer may return with an old register and reach only the arbiter. It would then start a hierarchy
        that an operator holds out of service, or that has since been renamed.
        """
        register, shared = self.told_register, self.table
        if self.arbiter is None or register.owner is not None or not register.term or self.may_run_yet:
            return False
        has_absent_peer = len(shared.alive()) < len(shared.peers)
        return has_absent_peer and shared.life.learning is None and self.arbiter.lacks(register)

    def look(self, at: Instant) -> list[Effect]:
        """Write a pending register or voter list to the arbiter, or read its record when due."""
        if self.arbiter is None:
            return []
        if self.owes_word or self._owes_voter_list(at):
            return [*self.arbiter.tell(self.told_register, at)]
        return [*self.arbiter.refresh(at, silent_at=self._silent_at())]

    def _owes_voter_list(self, at: Instant) -> bool:
        """Return whether this node should write its voter list to the arbiter because no owner will."""
        if self.arbiter is None or not self.arbiter.is_behind or not self._is_unclaimed:
            return False
        is_free = self.table.deadlines.passed(self.arbiter.free_at(), at)
        return (
            is_free and self.register_is_durable and self.table.life.learning is None and not self.may_run_yet
        )

    @property
    def _is_unclaimed(self) -> bool:
        """Return whether the hierarchy has no owner that could update the arbiter's record.

        This is the case if the register names no owner, a removed node or a node that is confirmed off. It is
        also the case if the named node is alive and uses this node's voter list but claims no term, as a
        replacement host with the same name does.
        """
        owner, shared = self.register.owner, self.table
        if owner not in shared.cluster.nodes or owner in shared.life.confirmed_off:
            return True
        reported = self.said(owner) if owner in shared.alive() else None
        if reported is None or reported[1].claims:
            return False
        report = shared.peers[owner].report
        owner_list = report.voter_list if report is not None else None
        return owner_list is not None and owner_list.mark == shared.life.voter_list.mark

    def _silent_at(self) -> Instant:
        """Return when the peer that this node votes for will have missed two heartbeats.

        Return NEVER if this node does not vote for a peer.
        """
        candidate, shared = self.voter.vote.candidate, self.table
        if candidate not in shared.peers:
            return NEVER
        missed_ms = shared.cluster.heartbeat.interval_ms * 5 // 2
        silent_at = later(self.voter.free_at(), missed_ms - shared.binds_ms(candidate))
        if silent_at <= self.life.arbiter.asked_at:
            reported = self.said(candidate)
            if reported is None or reported[1].gave_up < self.voter.vote.term:
                shared.deadlines.hope()  # The peer's next heartbeat moves this deadline.
        return silent_at

    def tell(self, kind: Kind, at: Instant, says: Phrase, severity: Severity = Severity.INFO) -> Notify:
        """Return a notice about this hierarchy."""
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
    """Build a hierarchy's election state from the stored register and vote, for example at agent start.

    If this node owned the hierarchy since the host booted, it resumes the claim with an expired lease and
    must obtain new grants. Otherwise it gives up every term up to that of its vote again, because a voter may
    have missed the earlier announcement.
    """
    promise_ms = binds_ms(max([cluster.runs_ms, *(peer.runs_ms for peer in peers)]))
    state = SeatLife(fresh(vote, at, promise_ms), register)
    if register.owner == me and vote.candidate == me and vote.term >= register.term:
        grace_ms = cluster.heartbeat.dead_after_ms
        state.claim = Claim(
            LeaseLife(register.term), Stage.OWNING, since=at, expired_since=at, patience_ms=grace_ms
        )
    # This node lost the term, no longer owns the hierarchy, or voted for a peer.
    elif vote.candidate is not None:
        state.ended = state.gave_up = vote.term
    return state
