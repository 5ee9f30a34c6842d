"""Ways to break the protocol, each with what it shows."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from agent.core import context as parts
from agent.core import initial_state, node
from agent.core.authority import arbiter_vote, election, extended_lease, owner, quorum, vote_requests, voter
from agent.core.authority import candidate as campaign
from agent.core.authority.contract import Standing
from agent.core.authority.election import ARBITER, Election, ElectionContext
from agent.core.authority.lease import Lease
from agent.core.authority.state import Claim, LeaseLife, SeatLife, Stage, VoterLife
from agent.core.blocker import Blocker
from agent.core.effects import AskArbiter
from agent.core.enums import PeerStanding
from agent.core.events import HeartbeatHeard
from agent.core.ids import FOREVER, NEVER, HierarchyId, Instant, NodeId, later
from agent.core.messages import ArbiterRecord, Register, VoteRecord, VoteReply
from agent.core.model import Cluster
from agent.core.phrases import Phrase
from agent.core.policy import eligibility, placement, preconditions, reconcile, takeover
from agent.core.protocol_version import FIRST
from agent.core.state import NodeState
from tests.simulated.arbiter import Arbiter
from tests.simulated.lifeline import Lifeline

Patch = tuple[Any, str, Any]
MUTANTS: dict[str, Callable[[], list[Patch]]] = {}


def mutant(make: Callable[[], list[Patch]]) -> Callable[[], list[Patch]]:
    """Register one; its docstring says what is broken."""
    MUTANTS[make.__name__] = make
    return make


@mutant
def registers_are_kept_before_they_are_on_disk() -> list[Patch]:
    """A voter says that a register is durable as soon as it knows it."""
    return [(Election, "register_is_durable", True)]


@mutant
def votes_are_told_before_they_are_on_disk() -> list[Patch]:
    """On heartbeats, and in answers to candidates."""
    return [(Election, "told_vote", property(lambda self: self.voter.vote))]


@mutant
def votes_are_not_persisted() -> list[Patch]:
    """A voter that restarts doesn't know its vote."""
    durable = quorum.QuorumBased._durable

    def forgetful(self: quorum.QuorumBased) -> Any:
        return replace(durable(self), votes=())

    return [(quorum.QuorumBased, "_durable", forgetful)]


@mutant
def grants_count_from_receipt() -> list[Patch]:
    """The owner counts a grant from when it heard it, not from when it asked."""
    heard = quorum.QuorumBased._heard

    def late(self: quorum.QuorumBased, event: HeartbeatHeard) -> Any:
        return heard(self, replace(event, answers=event.at if event.answers is not None else None))

    return [(quorum.QuorumBased, "_heard", late)]


@mutant
def a_restarted_voter_is_free() -> list[Patch]:
    """No abstention after a restart."""

    def free(vote: VoteRecord, started_at: Instant, binds: int) -> VoterLife:
        return VoterLife(vote=vote, bound_until=NEVER)

    return [(election, "fresh", free)]


@mutant
def promises_do_not_bind() -> list[Patch]:
    """A voter votes for whoever asks in a higher term."""

    def any_term(self: voter.Voter, candidate: NodeId, term: int, at: Instant) -> bool:
        return term > self.vote.term or (term, candidate) == (self.vote.term, self.vote.candidate)

    return [(voter.Voter, "may_vote", any_term)]


@mutant
def a_voter_votes_twice_in_a_term() -> list[Patch]:
    """For another candidate of the same term, once it is free."""

    def again(self: voter.Voter, candidate: NodeId, term: int, at: Instant) -> bool:
        same = candidate == self.vote.candidate
        return term >= self.vote.term and (same or at >= self.free_at() or term == self.vote.term)

    return [(voter.Voter, "may_vote", again)]


@mutant
def no_allowance_for_drift() -> list[Patch]:
    """A voter is bound for G and the margin by its own clock, which may run faster."""
    return [(voter, "DRIFT_PERCENT", 0)]


@mutant
def no_margin() -> list[Patch]:
    """A candidate doesn't wait for the old owner to be harmless."""
    return [(Cluster, "runs_ms", property(lambda self: self.heartbeat.dead_after_ms))]


@mutant
def a_voter_knows_no_times_but_its_own() -> list[Patch]:
    """An owner of another version, or with another file, may run for longer."""
    return [(ElectionContext, "binds_ms", lambda self, _candidate: voter.binds_ms(self.cluster.runs_ms))]


@mutant
def an_owners_times_are_forgotten() -> list[Patch]:
    """By a voter that restarts."""
    begin = election.begin_seat

    def forgetful(*arguments: Any, **named: Any) -> SeatLife:
        return begin(*arguments, **{**named, "peers": ()})

    return [(initial_state, "begin_seat", forgetful), (parts, "begin_seat", forgetful)]


@mutant
def in_sync_is_ignored() -> list[Patch]:
    """A winner starts whatever replica it has."""
    forbidden = campaign._forbidden

    def any_replica(newest: Register, claim: Claim, me: NodeId) -> Phrase | None:
        return forbidden(replace(newest, in_sync=()), claim, me)

    return [
        (campaign, "_forbidden", any_replica),
        (eligibility, "why_not_in_sync", lambda parts, name: ""),
        (reconcile, "why_not_in_sync", lambda parts, name: ""),
    ]


@mutant
def only_counted_heartbeats_bind() -> list[Patch]:
    """A heartbeat that this node may echo, but that echoes nothing itself, doesn't renew the promise."""
    heard = quorum.QuorumBased._heard

    def deaf(self: quorum.QuorumBased, event: HeartbeatHeard) -> Any:
        return heard(self, event) if event.answers is not None else []

    return [(quorum.QuorumBased, "_heard", deaf)]


@mutant
def the_arbiter_is_taken_at_once() -> list[Patch]:
    """A candidate doesn't wait until it has seen the record unchanged for as long as a voter is bound."""
    return [(arbiter_vote.Arbitration, "free_at", lambda self: NEVER)]


@mutant
def the_arbiter_tells_no_times() -> list[Patch]:
    """A candidate waits by the times that it knows itself; the holder's may have changed while it was off."""
    return [(arbiter_vote, "ArbiterRecord", lambda **said: ArbiterRecord(**{**said, "runs_ms": 0}))]


@mutant
def a_long_vote_counts_to_its_end() -> list[Patch]:
    """An owner whose peers are back has the arbiter told so, and counts on as before."""
    return [(Lease, "shorten", lambda self, voter, until: None)]


@mutant
def a_guardian_waits_as_long_as_the_vote() -> list[Patch]:
    """What ends a node whose agent hangs is told the end of the arbiter's long vote."""

    def late(self: parts.NodeContext) -> Instant:
        names = [name for name in self.machines if self.runs_on_authority(name)]
        return min((self.authority.safe_until(name) for name in names), default=FOREVER)

    return [(parts.NodeContext, "harmless_by", late)]


@mutant
def no_allowance_for_drift_in_a_long_vote() -> list[Patch]:
    """Whoever comes for it waits by his own clock for what the record says."""
    return [(arbiter_vote, "binds_ms", lambda owners_ms: owners_ms)]


@mutant
def a_long_vote_has_no_format_of_its_own() -> list[Patch]:
    """The first release reads the record, and passes over how long it is held."""
    return [(Arbiter, "has_other_format", staticmethod(lambda record: False))]


@mutant
def a_long_vote_is_asked_for_whoever_can_read_it() -> list[Patch]:
    """Even if a peer can't: nobody follows that owner."""
    return [(extended_lease, "LONG_VOTES", FIRST)]


@mutant
def the_arbiter_is_written_unconditionally() -> list[Patch]:
    """Whatever it holds."""
    serve = Arbiter._serve

    def blind(self: Arbiter, mark: str, asked: AskArbiter) -> Any:
        _, version = self.stores[mark].get(asked.hierarchy, (None, None))
        return serve(self, mark, replace(asked, expected=version))

    return [(Arbiter, "_serve", blind)]


@mutant
def the_arbiters_vote_counts_from_the_answer() -> list[Patch]:
    """Not from when the write was sent."""
    answered = arbiter_vote.Arbitration.answered

    def late(self: arbiter_vote.Arbitration, event: Any) -> Any:
        vote = answered(self, event)
        return vote._replace(asked_at=event.at) if vote is not None else None

    return [(arbiter_vote.Arbitration, "answered", late)]


@mutant
def releases_keep_the_claim() -> list[Patch]:
    """Says that it gave its term up, so that its voters are free, and goes on counting it."""
    withdraw = Election.withdraw

    def half_hearted(self: Election, at: Instant, until_term: int = 0) -> None:
        claim = self.life.claim
        withdraw(self, at, until_term)
        if claim is not None and claim.stage is Stage.OWNING and self.lease(claim).holds(at):
            self.life.claim = claim

    return [(Election, "withdraw", half_hearted)]


@mutant
def an_owner_votes_while_it_owns() -> list[Patch]:
    """Its own vote for another, and its claim goes on."""
    may_vote = vote_requests._may_vote

    def generous(self: Election, candidate: NodeId, term: int, at: Instant) -> bool:
        claim = self.life.claim
        if claim is not None and claim.stage is Stage.OWNING:
            return self.voter.may_vote(candidate, term, at)
        return may_vote(self, candidate, term, at)

    return [(vote_requests, "_may_vote", generous)]


@mutant
def a_restarted_owner_goes_on() -> list[Patch]:
    """It counts its former life's grants as if they had just been given."""
    begin = election.begin_seat

    def bold(
        cluster: Any, me: NodeId, register: Register, *, vote: VoteRecord, at: Instant, peers: Any
    ) -> SeatLife:
        life = begin(cluster, me, register, vote=vote, at=at, peers=peers)
        if life.claim is not None:
            until = later(at, cluster.heartbeat.dead_after_ms)
            names = [*cluster.nodes, ARBITER]
            grants = {name: until for name in names if name != me}
            life.claim.lease = LeaseLife(life.claim.lease.term, grants)
        return life

    return [(initial_state, "begin_seat", bold), (parts, "begin_seat", bold)]


@mutant
def what_ran_before_came_up_with_the_machine() -> list[Patch]:
    """An agent that restarts takes nothing that runs for its former life's."""
    begin = node.new_state

    def unburdened(*arguments: Any, **named: Any) -> NodeState:
        state = begin(*arguments, **named)
        for life in state.hierarchies.values():
            life.past.was_up = False
        return state

    return [(node, "new_state", unburdened)]


@mutant
def half_is_a_majority() -> list[Patch]:
    """With an even number of voters, two halves."""
    begin = Lease.__init__

    def fewer(self: Lease, life: LeaseLife, voters: int, *more: Any) -> None:
        begin(self, life, voters - 1, *more)

    return [(Lease, "__init__", fewer)]


@mutant
def votes_bring_no_register() -> list[Patch]:
    """A candidate doesn't take in what its voters know."""
    answered = quorum.QuorumBased._answered

    def ignorant(self: quorum.QuorumBased, peer: NodeId, message: VoteReply, at: Instant) -> Any:
        mine = self._owned.registers[message.hierarchy]
        return answered(self, peer, replace(message, register=mine), at)

    return [
        (quorum.QuorumBased, "_answered", ignorant),
        (parts.NodeContext, "hear_registers", lambda self, report, at: []),
    ]


@mutant
def agreed_by_one() -> list[Patch]:
    """The mirror goes on alone before a majority knows."""
    return [(owner, "agreed", lambda seat: seat.life.claim is not None)]


@mutant
def a_stopped_agents_services_are_taken_over() -> list[Patch]:
    """A winner doesn't heed that the owner's agent was stopped and its services go on."""
    forbidden, why_not_ours = campaign._forbidden, placement.why_not_ours

    def regardless(newest: Register, claim: Claim, me: NodeId) -> Phrase | None:
        return forbidden(replace(newest, unattended=False), claim, me)

    def soon(view: placement.PlacementView) -> Blocker | None:
        lost = PeerStanding.LOST if view.owner_standing is PeerStanding.LEFT else view.owner_standing
        unaware = replace(view, register=replace(view.register, unattended=False), owner_standing=lost)
        return why_not_ours(unaware)

    return [(campaign, "_forbidden", regardless), (takeover, "why_not_ours", soon)]


@mutant
def nobody_fences_itself() -> list[Patch]:
    """What runs goes on without authority."""
    return [(parts.NodeContext, "runs_on_authority", lambda self, name: False)]


@mutant
def nothing_outlives_the_agent() -> list[Patch]:
    """No guardian and no watchdog: an agent that stands still isn't noticed."""
    return [(Lifeline, "_look", lambda self, machine, boots: None)]


@mutant
def required_fencing_is_not_waited_for() -> list[Patch]:
    """It is begun, and the hierarchy started beside it."""
    return [(preconditions, "lacks_evidence", lambda parts, name: False)]


@mutant
def expiry_is_not_looked_at() -> list[Patch]:
    """A claim is as good as a lease."""
    standing = quorum.QuorumBased.standing

    def forever(self: quorum.QuorumBased, hierarchy: HierarchyId, at: Instant) -> Standing:
        said = standing(self, hierarchy, at)
        return Standing.HELD if said is Standing.EXPIRED else said

    return [(quorum.QuorumBased, "standing", forever)]


@mutant
def maintenance_outranks_authority() -> list[Patch]:
    """What is in maintenance goes on without any."""
    runs, decide = parts.NodeContext.runs_on_authority, node.reconcile

    def unbound(self: parts.NodeContext, name: HierarchyId) -> bool:
        return runs(self, name) and not self.machines[name].life.hands_off

    def let_it_run(parts: parts.NodeContext, name: HierarchyId, at: Instant) -> Any:
        machine = parts.machines[name]
        return machine.advance(at) if machine.life.hands_off else decide(parts, name, at)

    return [(parts.NodeContext, "runs_on_authority", unbound), (node, "reconcile", let_it_run)]
