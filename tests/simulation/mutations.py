"""Mutants of the ownership protocol: deliberate bugs that the simulation is expected to detect.

Each mutant is a function that returns the `(object, attribute, replacement)` patches that introduce its bug.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from agent.core import context as parts
from agent.core import initial_state, node
from agent.core.authority import arbiter_vote, election, owner, quorum, vote_requests, voter
from agent.core.authority import candidate as campaign
from agent.core.authority.contract import AuthorityStatus
from agent.core.authority.election import ARBITER, Election, ElectionContext
from agent.core.authority.lease import Lease
from agent.core.authority.state import Claim, ElectionState, LeaseState, Stage, VoterState
from agent.core.blocker import Blocker
from agent.core.effects import AskArbiter
from agent.core.enums import PeerStanding
from agent.core.events import HeartbeatHeard
from agent.core.ids import FOREVER, NEVER, HierarchyId, Instant, NodeId, later
from agent.core.messages import ArbiterRecord, Register, VoteRecord, VoteReply
from agent.core.model import Cluster
from agent.core.policy.ownership import eligibility, placement, takeover
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import NodeState
from agent.core.text.phrases import Phrase
from tests.simulated.arbiter import Arbiter
from tests.simulated.self_fencing import SelfFenceTimers

Patch = tuple[Any, str, Any]
MUTANTS: dict[str, Callable[[], list[Patch]]] = {}


def mutant(make: Callable[[], list[Patch]]) -> Callable[[], list[Patch]]:
    """Register a mutant in `MUTANTS` under its function name. Its docstring describes the bug."""
    MUTANTS[make.__name__] = make
    return make


@mutant
def register_reported_before_persist() -> list[Patch]:
    """Make a voter report a register as durable before it has written the register to disk."""
    return [(Election, "register_is_durable", True)]


@mutant
def vote_sent_before_persist() -> list[Patch]:
    """Make a voter send its vote in heartbeats and vote replies before the vote is on disk."""
    return [(Election, "reported_vote", property(lambda self: self.voter.vote))]


@mutant
def votes_are_not_persisted() -> list[Patch]:
    """Omit votes from the durable state, so that a voter forgets its vote when it restarts."""
    durable = quorum.QuorumBased._durable_state

    def forgetful(self: quorum.QuorumBased) -> Any:
        return replace(durable(self), votes=())

    return [(quorum.QuorumBased, "_durable_state", forgetful)]


@mutant
def grants_count_from_receipt() -> list[Patch]:
    """Make the owner measure a lease grant from when the reply arrived, not from when it sent the
    heartbeat.
    """
    original = quorum.QuorumBased._handle_heartbeat

    def late(self: quorum.QuorumBased, event: HeartbeatHeard) -> Any:
        return original(self, replace(event, answers=event.at if event.answers is not None else None))

    return [(quorum.QuorumBased, "_handle_heartbeat", late)]


@mutant
def restarted_voter_ignores_promise() -> list[Patch]:
    """Let a restarted voter vote for another candidate at once, although its last grant may still be
    valid.
    """

    def free(vote: VoteRecord, started_at: Instant, binds: int) -> VoterState:
        return VoterState(vote=vote, bound_until=NEVER)

    return [(election, "initial_voter_state", free)]


@mutant
def promises_do_not_bind() -> list[Patch]:
    """Make a voter vote for any candidate with a higher term, even while its grant to the owner is valid."""

    def any_term(self: voter.Voter, candidate: NodeId, term: int, at: Instant) -> bool:
        return term > self.vote.term or (term, candidate) == (self.vote.term, self.vote.candidate)

    return [(voter.Voter, "may_vote", any_term)]


@mutant
def voter_votes_twice_in_term() -> list[Patch]:
    """Let a voter vote for a second candidate in the same term."""

    def again(self: voter.Voter, candidate: NodeId, term: int, at: Instant) -> bool:
        same = candidate == self.vote.candidate
        return term >= self.vote.term and (same or at >= self.free_at() or term == self.vote.term)

    return [(voter.Voter, "may_vote", again)]


@mutant
def no_allowance_for_drift() -> list[Patch]:
    """Remove the clock drift allowance, so that the promise of a voter with a fast clock expires too
    early.
    """
    return [(voter, "DRIFT_PERCENT", 0)]


@mutant
def no_margin() -> list[Patch]:
    """Remove the takeover margin, so that a candidate does not wait for the old owner to self-fence."""
    return [(Cluster, "runs_ms", property(lambda self: self.heartbeat.dead_after_ms))]


@mutant
def voter_ignores_owner_timeouts() -> list[Patch]:
    """Make a voter derive its promise from its own timeouts, although the owner's timeouts may be longer."""
    return [
        (
            ElectionContext,
            "promise_ms",
            lambda self, _candidate: voter.promise_duration_ms(self.cluster.runs_ms),
        )
    ]


@mutant
def restart_forgets_owner_timeouts() -> list[Patch]:
    """Make a restarted voter forget the timeouts that the owner had reported."""
    original = election.initial_election_state

    def forgetful(*arguments: Any, **named: Any) -> ElectionState:
        return original(*arguments, **{**named, "peers": ()})

    return [
        (initial_state, "initial_election_state", forgetful),
        (parts, "initial_election_state", forgetful),
    ]


@mutant
def in_sync_is_ignored() -> list[Patch]:
    """Let a node win the election and start the hierarchy although its replica is not in sync."""
    forbidden = campaign._ownership_rejection

    def any_replica(newest: Register, claim: Claim, me: NodeId) -> Phrase | None:
        return forbidden(replace(newest, in_sync=()), claim, me)

    return [
        (campaign, "_ownership_rejection", any_replica),
        (eligibility, "replica_defect", lambda parts, name: None),
    ]


@mutant
def heartbeat_without_echo_does_not_bind() -> list[Patch]:
    """Make a voter skip renewing its promise for a heartbeat without an echo, although it may echo that
    heartbeat.
    """
    original = quorum.QuorumBased._handle_heartbeat

    def skip_without_echo(self: quorum.QuorumBased, event: HeartbeatHeard) -> Any:
        return original(self, event) if event.answers is not None else []

    return [(quorum.QuorumBased, "_handle_heartbeat", skip_without_echo)]


@mutant
def arbiter_vote_taken_without_wait() -> list[Patch]:
    """Let a candidate take the arbiter's vote without waiting for the current holder's lease to expire."""
    return [(arbiter_vote.ArbiterVote, "free_at", lambda self: NEVER)]


@mutant
def arbiter_record_omits_timeouts() -> list[Patch]:
    """Omit the holder's timeouts from the arbiter's record.

    A candidate then waits according to the timeouts that it knows, which may have changed while it was off.
    """
    return [(arbiter_vote, "ArbiterRecord", lambda **fields: ArbiterRecord(**{**fields, "runs_ms": 0}))]


@mutant
def extended_lease_not_shortened() -> list[Patch]:
    """Make the owner keep relying on an extended lease after it has shortened that lease at the arbiter."""
    return [(Lease, "shorten", lambda self, voter, until: None)]


@mutant
def guardian_waits_for_extended_lease() -> list[Patch]:
    """Set the self-fence deadline to the end of the extended lease, so that a hung agent is fenced too
    late.
    """

    def late(self: parts.NodeContext) -> Instant:
        names = [name for name in self.machines if self.needs_lease(name)]
        return min((self.authority.safe_until(name) for name in names), default=FOREVER)

    return [(parts.NodeContext, "self_fence_deadline", late)]


@mutant
def extended_lease_ignores_drift() -> list[Patch]:
    """Remove the clock drift allowance from a candidate's wait for an extended lease at the arbiter to
    expire.
    """
    return [(arbiter_vote, "promise_duration_ms", lambda owners_ms: owners_ms)]


@mutant
def arbiter_written_unconditionally() -> list[Patch]:
    """Make the arbiter accept every write, without the compare-and-swap on the record's version."""
    serve = Arbiter._serve

    def blind(self: Arbiter, mark: str, asked: AskArbiter) -> Any:
        _, version = self.stores[mark].get(asked.hierarchy, (None, None))
        return serve(self, mark, replace(asked, expected=version))

    return [(Arbiter, "_serve", blind)]


@mutant
def arbiter_grant_counts_from_response() -> list[Patch]:
    """Make the owner measure the arbiter's grant from when the response arrived, not from when it sent the
    write.
    """
    original = arbiter_vote.ArbiterVote.handle_response

    def late(self: arbiter_vote.ArbiterVote, event: Any) -> Any:
        vote = original(self, event)
        return vote._replace(requested_at=event.at) if vote is not None else None

    return [(arbiter_vote.ArbiterVote, "handle_response", late)]


@mutant
def releases_keep_the_claim() -> list[Patch]:
    """Make an owner announce that it has given up its term, which frees its voters, but keep using its
    lease.
    """
    withdraw = Election.withdraw

    def keep_claim(self: Election, at: Instant, until_term: int = 0) -> None:
        claim = self.state.claim
        withdraw(self, at, until_term)
        if claim is not None and claim.stage is Stage.OWNING and self.lease(claim).is_valid(at):
            self.state.claim = claim

    return [(Election, "withdraw", keep_claim)]


@mutant
def owner_votes_for_rival() -> list[Patch]:
    """Let an owner vote for another candidate while it keeps its own claim."""
    may_vote = vote_requests._may_vote

    def vote_while_owning(self: Election, candidate: NodeId, term: int, at: Instant) -> bool:
        claim = self.state.claim
        if claim is not None and claim.stage is Stage.OWNING:
            return self.voter.may_vote(candidate, term, at)
        return may_vote(self, candidate, term, at)

    return [(vote_requests, "_may_vote", vote_while_owning)]


@mutant
def restarted_owner_reuses_grants() -> list[Patch]:
    """Make a restarted owner treat the grants from before the restart as if it had just received them."""
    original = election.initial_election_state

    def with_fresh_grants(
        cluster: Any, me: NodeId, register: Register, *, vote: VoteRecord, at: Instant, peers: Any
    ) -> ElectionState:
        state = original(cluster, me, register, vote=vote, at=at, peers=peers)
        if state.claim is not None:
            until = later(at, cluster.heartbeat.dead_after_ms)
            names = [*cluster.nodes, ARBITER]
            grants = {name: until for name in names if name != me}
            state.claim.lease = LeaseState(state.claim.lease.term, grants)
        return state

    return [
        (initial_state, "initial_election_state", with_fresh_grants),
        (parts, "initial_election_state", with_fresh_grants),
    ]


@mutant
def restart_forgets_running_resources() -> list[Patch]:
    """Make a restarted agent assume that running resources were started at boot, not by its previous run."""
    original = node.new_state

    def without_history(*arguments: Any, **named: Any) -> NodeState:
        state = original(*arguments, **named)
        for hierarchy in state.hierarchies.values():
            hierarchy.past.was_up = False
        return state

    return [(node, "new_state", without_history)]


@mutant
def half_is_a_majority() -> list[Patch]:
    """Accept exactly half of an even number of voters as a majority."""
    original = Lease.__init__

    def fewer(self: Lease, life: LeaseState, voters: int, *more: Any) -> None:
        original(self, life, voters - 1, *more)

    return [(Lease, "__init__", fewer)]


@mutant
def candidate_ignores_voter_registers() -> list[Patch]:
    """Make a candidate ignore the registers that its voters send in vote replies and reports."""
    original = quorum.QuorumBased._handle_vote_reply

    def ignore_register(self: quorum.QuorumBased, peer: NodeId, message: VoteReply, at: Instant) -> Any:
        local = self._ownership.registers[message.hierarchy]
        return original(self, peer, replace(message, register=local), at)

    return [
        (quorum.QuorumBased, "_handle_vote_reply", ignore_register),
        (parts.NodeContext, "merge_registers", lambda self, report, at: []),
    ]


@mutant
def register_committed_without_majority() -> list[Patch]:
    """Treat a register change as committed without a majority, so that the mirror detaches a leg too
    early.
    """
    return [(owner, "is_committed", lambda election: election.state.claim is not None)]


@mutant
def unattended_hierarchy_taken_over() -> list[Patch]:
    """Let a node take over a hierarchy that was left running unattended when the owner's agent was
    stopped.
    """
    forbidden, why_not_ours = campaign._ownership_rejection, placement.placement_blocker

    def ignore_unattended(newest: Register, claim: Claim, me: NodeId) -> Phrase | None:
        return forbidden(replace(newest, unattended=False), claim, me)

    def treat_left_as_lost(view: placement.PlacementView) -> Blocker | None:
        lost = PeerStanding.LOST if view.owner_status is PeerStanding.LEFT else view.owner_status
        unaware = replace(view, register=replace(view.register, unattended=False), owner_status=lost)
        return why_not_ours(unaware)

    return [
        (campaign, "_ownership_rejection", ignore_unattended),
        (takeover, "placement_blocker", treat_left_as_lost),
    ]


@mutant
def self_fencing_disabled() -> list[Patch]:
    """Disable self-fencing, so that resources keep running after their node has lost authority."""
    return [(parts.NodeContext, "needs_lease", lambda self, name: False)]


@mutant
def self_fence_timers_disabled() -> list[Patch]:
    """Disable the guardian and the watchdog, so that a host with a hung agent is never reset."""
    return [(SelfFenceTimers, "_check_expiry", lambda self, machine, boots: None)]


@mutant
def required_fencing_is_not_waited_for() -> list[Patch]:
    """Start the hierarchy while fencing of the previous owner is still in progress, although fencing is
    required.
    """
    return [(parts.NodeContext, "awaits_fencing", lambda self, name: False)]


@mutant
def adopted_hierarchy_recovers_before_fencing() -> list[Patch]:
    """Wait for required fencing only before a takeover's start, and not before each action."""
    return [(HierarchyMachine, "_defer_for_fencing", lambda self: False)]


@mutant
def lease_expiry_ignored() -> list[Patch]:
    """Treat an expired lease as valid for as long as the node keeps its claim."""
    original = quorum.QuorumBased.status

    def forever(self: quorum.QuorumBased, hierarchy: HierarchyId, at: Instant) -> AuthorityStatus:
        status = original(self, hierarchy, at)
        return AuthorityStatus.HELD if status is AuthorityStatus.EXPIRED else status

    return [(quorum.QuorumBased, "status", forever)]


@mutant
def maintenance_outranks_authority() -> list[Patch]:
    """Keep a hierarchy in maintenance running after its node has lost authority."""
    runs, decide = parts.NodeContext.needs_lease, node.reconcile

    def unbound(self: parts.NodeContext, name: HierarchyId) -> bool:
        return runs(self, name) and not self.machines[name].state.hands_off

    def let_it_run(node_context: parts.NodeContext, name: HierarchyId, at: Instant) -> Any:
        machine = node_context.machines[name]
        return machine.advance(at) if machine.state.hands_off else decide(node_context, name, at)

    return [(parts.NodeContext, "needs_lease", unbound), (node, "reconcile", let_it_run)]
