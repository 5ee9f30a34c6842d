"""Directed scenarios: fixed fault sequences for protocol rules that random faults rarely exercise.

In these clusters, one grant gives a node a majority. It comes from the witness `VOTER`, or from an arbiter in
its place. In the typical scenario, `OWNER` is cut off, and `CANDIDATE` takes over as soon as the voter allows
it. The scenario ends when the candidate owns the hierarchy or starts to restore it. The usual invariant
checkers run throughout.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from agent.core.enums import Action, Fencing, Outcome, Quorum
from agent.core.events import Event
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import BringInService, Maintain, Maintenance, TakeOutOfService, VoteRequest
from agent.core.model import Cluster, CommPath, Heartbeat, Hierarchy, Resource
from tests.simulated.machine import Agent, Machine
from tests.simulated.script import ScriptedResult
from tests.simulated.setting import Setting
from tests.simulated.violation import ViolationError
from tests.simulated.world import World
from tests.simulation.options import MAX_DRIFT, PATHS
from tests.simulation.run import RECOVERY_TIMEOUT, is_healthy

OWNER, CANDIDATE, VOTER = NodeId("n1"), NodeId("n2"), NodeId("n3")
SERVICE = HierarchyId("h0")
INTERVAL_MS = 2_500
GRANT_MS = 8 * INTERVAL_MS
# The smallest margin that seeds generate, so that it does not mask clock drift.
MARGIN_MS = GRANT_MS // 1_000
LATENCY_MS = 1
DELIVERY_MS = 4 * LATENCY_MS  # Long enough for the datagrams in flight to arrive.

CLUSTER = Cluster(  # Only the quorum can delay a takeover.
    name="directed",
    nodes=(OWNER, CANDIDATE, VOTER),
    witnesses=(VOTER,),
    paths=tuple(CommPath(name=path, priority=i + 1) for i, path in enumerate(PATHS)),
    hierarchies=(
        Hierarchy(
            name=SERVICE,
            resources=(Resource(tag=Tag("h0-low"), kit="generic"),),
            nodes=(OWNER, CANDIDATE),
        ),
    ),
    heartbeat=Heartbeat(interval_ms=INTERVAL_MS, dead_after_ms=GRANT_MS),
    quorum=Quorum.MAJORITY,
    takeover_margin_ms=MARGIN_MS,
    startup_grace_ms=4 * GRANT_MS,
)
WITH_ARBITER = replace(CLUSTER, nodes=(OWNER, CANDIDATE), witnesses=(), arbiter=True, alone_ms=0)
EXTENDED_LEASE_MS = 40 * GRANT_MS  # Long enough for clock drift to matter.
WITH_EXTENDED_LEASE = replace(WITH_ARBITER, alone_ms=EXTENDED_LEASE_MS)
SHORT_HEARTBEAT = Heartbeat(interval_ms=INTERVAL_MS, dead_after_ms=GRANT_MS // 2)


class VoterEvent(NamedTuple):
    """One event that the voter received, with the state of its grant to the owner at that time."""

    at: int  # In simulation time.
    incarnation: int  # The voter's incarnation.
    event: Event
    granted_until: int  # The time at which the owner stops relying on the voter's grant.

    @property
    def granted(self) -> bool:
        """Return whether the owner still relied on the voter's grant when the event arrived."""
        return self.at < self.granted_until


class Scenario(World):
    """A healthy cluster with the hierarchy in service on `OWNER`, as the start of a directed scenario.

    `drift` is each node's clock drift in parts per 10,000. The nodes in `short_timeout_nodes` are configured
    with half the `dead_after` of the others.
    """

    def __init__(
        self,
        drift: dict[NodeId, int] | None = None,
        *short_timeout_nodes: NodeId,
        cluster: Cluster = CLUSTER,
        guarded: bool = True,
    ) -> None:
        self.voter_events = list[VoterEvent]()
        clusters = dict.fromkeys(short_timeout_nodes, replace(cluster, heartbeat=SHORT_HEARTBEAT))
        setting = Setting(
            drift=drift or {}, clusters=clusters, guarded=guarded, persist_ms=1, latency_ms=LATENCY_MS
        )
        super().__init__(cluster, setting)
        self.start()
        assert self.run_until(lambda: is_healthy(self, SERVICE), RECOVERY_TIMEOUT * GRANT_MS)
        # Another node may have won at startup.
        self.command(OWNER, BringInService(hierarchy=SERVICE, node=OWNER))
        self.run(10 * GRANT_MS)
        assert self.in_service(SERVICE) == self.holders(SERVICE) == [OWNER]

    def step(self, machine: Machine, agent: Agent, event: Event) -> None:
        """Run one step, and record the event if the voter receives it."""
        if machine.name == VOTER:
            received = VoterEvent(self.now, agent.incarnation, event, self._granted_until())
            self.voter_events.append(received)
        super().step(machine, agent, event)

    def wait_for_owner(self, owner: NodeId, within_ms: int) -> None:
        """Advance to the exact millisecond at which `owner` gains authority. Raise `ViolationError` on
        timeout.
        """
        deadline = self.now + within_ms
        while owner not in self.holders(SERVICE):
            if self.now >= deadline:
                raise ViolationError(f"{owner} doesn't own it after {within_ms} ms")
            self.run(1)

    def wait_for_record(self, *, long: bool) -> None:
        """Advance to the exact millisecond at which the `long` (extended lease) flag at the arbiter has this
        value.
        """
        deadline = self.now + 4 * GRANT_MS
        while (
            record := self.arbiter.first_store.get(SERVICE, (None, None))[0]
        ) is None or record.long != long:
            assert self.now < deadline, record
            self.run(1)

    def delay_next_renewal(self) -> str | None:
        """Wait for the owner's next write to the arbiter, and return its version.

        The owner's agent is frozen right after the write, so that it processes the response late.
        """
        before = self.arbiter.first_store[SERVICE]
        while self.arbiter.first_store[SERVICE] == before:
            self.run(1)
        self.pause(OWNER, GRANT_MS // 4)
        self.run(GRANT_MS // 20)
        return self.arbiter.first_store[SERVICE][1]

    def version_known_to(self, node: NodeId) -> str | None:
        """Return the version of the arbiter's record that the node saw last."""
        agent = self.machines[node].agent
        assert agent is not None, node
        return agent.node.state.quorum.seats[SERVICE].arbiter.version

    def _granted_until(self) -> int:
        """Return the simulation time until which the owner relies on the voter's grant, or 0 if it has
        none.
        """
        machine = self.machines[OWNER]
        election = machine.agent.node.state.quorum.seats.get(SERVICE) if machine.agent is not None else None
        claim = election.claim if election is not None else None
        if claim is None or VOTER not in claim.lease.until:
            return 0
        return machine.simulation_time(claim.lease.until[VOTER])


def voter_restarts(*short_timeout_nodes: NodeId) -> Scenario:
    """Restart the voter, and let the candidate request its vote while the owner still relies on its grant.

    After the restart, the voter knows its vote but not when its promise expires.
    """
    scene = Scenario({}, *short_timeout_nodes)
    scene.network.partition(OWNER, CANDIDATE)
    # The candidate's own promise is about to expire, but the voter still grants the owner.
    scene.run(GRANT_MS)
    scene.network.partition(OWNER, VOTER)
    scene.run(DELIVERY_MS)  # No heartbeat of the owner remains in flight to bind the restarted voter.
    scene.crash(VOTER)
    scene.start(VOTER)
    scene.wait_for_owner(CANDIDATE, 4 * GRANT_MS)
    return scene


def clocks_drift_apart() -> Scenario:
    """Cut off an owner whose clock is slow while its peers' clocks are fast.

    The owner still receives the replies to its last heartbeats, so its lease lasts as long as possible.
    """
    scene = Scenario({OWNER: -MAX_DRIFT, CANDIDATE: MAX_DRIFT, VOTER: MAX_DRIFT})
    scene.network.cut_one_way(OWNER, CANDIDATE)
    scene.network.cut_one_way(OWNER, VOTER)
    scene.run(INTERVAL_MS + DELIVERY_MS)  # Let the replies arrive.
    scene.network.partition(OWNER, CANDIDATE)
    scene.network.partition(OWNER, VOTER)
    scene.wait_for_owner(CANDIDATE, 4 * GRANT_MS)
    return scene


def restarted_owner_sends_one_heartbeat() -> Scenario:
    """Let only one heartbeat of a restarted owner reach the voter. It echoes nothing but still earns a
    grant.
    """
    scene = Scenario()
    scene.network.partition(OWNER, CANDIDATE)
    scene.crash(OWNER)
    scene.run(GRANT_MS // 2)  # The resources keep running while the promises to the previous run age.
    scene.start(OWNER)
    scene.run(DELIVERY_MS)
    scene.network.cut_one_way(OWNER, VOTER)  # No second heartbeat arrives.
    scene.wait_for_owner(OWNER, INTERVAL_MS + DELIVERY_MS)  # Let the reply arrive.
    scene.network.partition(OWNER, VOTER)
    scene.wait_for_owner(CANDIDATE, 4 * GRANT_MS)
    return scene


def owner_has_longer_timeout() -> Scenario:
    """Cut off an owner whose `dead_after` is twice that of its peers."""
    scene = Scenario({}, CANDIDATE, VOTER)
    scene.network.partition(OWNER, CANDIDATE)
    scene.network.partition(OWNER, VOTER)
    scene.wait_for_owner(CANDIDATE, 4 * GRANT_MS)
    return scene


def voter_with_short_timeout_restarts() -> Scenario:
    """Restart a voter with a shorter `dead_after`, which then knows the owner's timeouts only from its
    disk.
    """
    return voter_restarts(CANDIDATE, VOTER)


def owner_timeout_raised_while_peer_is_off() -> Scenario:
    """Raise the owner's `dead_after` while the candidate is off, so that only the arbiter's record reveals
    it.
    """
    scene = Scenario({}, OWNER, CANDIDATE, cluster=WITH_ARBITER)
    scene.command(OWNER, TakeOutOfService(hierarchy=SERVICE))
    scene.run(INTERVAL_MS)
    scene.power_off(CANDIDATE)
    scene.crash(OWNER)
    scene.machines[OWNER].cluster = WITH_ARBITER
    scene.start(OWNER)
    scene.run(INTERVAL_MS)
    scene.command(OWNER, BringInService(hierarchy=SERVICE, node=OWNER))
    scene.wait_for_owner(OWNER, 4 * GRANT_MS)
    scene.network.partition(OWNER, CANDIDATE)
    scene.boot(CANDIDATE)
    scene.run(4 * GRANT_MS)
    scene.arbiter.unreachable.add(OWNER)
    scene.wait_for_owner(CANDIDATE, 4 * GRANT_MS)
    return scene


def arbiter_response_is_late() -> Scenario:
    """Delay the response to the owner's last renewal at the arbiter until after the candidate has read that
    record.
    """
    scene = Scenario(cluster=WITH_ARBITER)
    scene.network.partition(OWNER, CANDIDATE)
    scene.run(2 * GRANT_MS)
    deadline = scene.now + 100 * GRANT_MS
    while scene.delay_next_renewal() != scene.version_known_to(CANDIDATE):
        assert scene.now < deadline
    scene.arbiter.unreachable.add(OWNER)
    scene.wait_for_owner(CANDIDATE, 4 * GRANT_MS)
    return scene


def owner_with_extended_lease(drift: dict[NodeId, int] | None = None) -> Scenario:
    """Return a scenario in which the owner is cut off from its peer and holds an extended lease at the
    arbiter.
    """
    scene = Scenario(drift, cluster=WITH_EXTENDED_LEASE)
    scene.network.partition(OWNER, CANDIDATE)
    scene.wait_for_record(long=True)
    scene.run(GRANT_MS)
    return scene


def peer_returns_briefly() -> Scenario:
    """Reconnect the peer just long enough for the owner to shorten its extended lease, then isolate the
    owner.
    """
    scene = owner_with_extended_lease()
    scene.network.heal()
    scene.wait_for_record(long=False)
    scene.network.partition(OWNER, CANDIDATE)
    scene.arbiter.unreachable.add(OWNER)
    scene.wait_for_owner(CANDIDATE, 4 * GRANT_MS)
    return scene


def lone_owner_restarts_and_hangs() -> Scenario:
    """Restart an owner that has an extended lease, and freeze the new agent once it has requested a normal
    lease.
    """
    scene = owner_with_extended_lease()
    scene.crash(OWNER)
    scene.start(OWNER)
    scene.wait_for_record(long=False)
    scene.pause(OWNER, EXTENDED_LEASE_MS)
    scene.wait_for_owner(CANDIDATE, 4 * GRANT_MS)
    scene.run(DELIVERY_MS)  # Let the candidate start its resources.
    return scene


def clocks_drift_during_extended_lease() -> Scenario:
    """Let an extended lease expire while the owner's clock is slow and the candidate's clock is fast."""
    scene = owner_with_extended_lease({OWNER: -MAX_DRIFT, CANDIDATE: MAX_DRIFT})
    scene.arbiter.unreachable.add(OWNER)
    scene.run(EXTENDED_LEASE_MS * 8 // 10)  # The last renewal was at most a tenth of the lease ago.
    scene.wait_for_owner(CANDIDATE, EXTENDED_LEASE_MS)
    return scene


def partitioned_owner_restarts(after_ms: int = 0) -> Scenario:
    """Restart a partitioned owner. Its new agent gets no grants, but must stop the resources before the
    takeover.
    """
    scene = Scenario()
    scene.network.partition(OWNER, CANDIDATE)
    scene.network.partition(OWNER, VOTER)
    scene.run(after_ms)
    scene.crash(OWNER)
    scene.start(OWNER)
    scene.wait_for_owner(CANDIDATE, 4 * GRANT_MS)
    scene.run(DELIVERY_MS)
    return scene


def owner_restarts_near_lease_expiry() -> Scenario:
    """Restart a partitioned owner shortly before the grants to its previous run expire."""
    return partitioned_owner_restarts(after_ms=GRANT_MS * 8 // 10)


def maintenance_ends_during_partition() -> Scenario:
    """End maintenance on the majority side while the partitioned owner still considers it active."""
    scene = Scenario()
    record = Maintenance(hierarchy=SERVICE, until_ms=scene.now + 100 * GRANT_MS)
    scene.command(OWNER, Maintain(word=record))
    scene.run(INTERVAL_MS)
    scene.network.partition(OWNER, CANDIDATE)
    scene.network.partition(OWNER, VOTER)
    scene.command(CANDIDATE, Maintain(word=replace(record, until_ms=0)))
    scene.wait_for_owner(CANDIDATE, 4 * GRANT_MS)
    scene.run(DELIVERY_MS)
    return scene


def maintenance_expires_beside_stopped_resource() -> Scenario:
    """Stop the resource by hand just before the maintenance of its hierarchy expires."""
    scene = Scenario()
    record = Maintenance(hierarchy=SERVICE, since_ms=scene.now, until_ms=scene.now + 10 * GRANT_MS)
    scene.command(OWNER, Maintain(word=record))
    scene.run(10 * GRANT_MS - INTERVAL_MS)
    scene.stop_by_hand(OWNER, Tag("h0-low"))
    if scene.run_until(lambda: bool(scene.in_service(SERVICE)), 20 * GRANT_MS):
        raise ViolationError("expiring maintenance has started a stopped resource")
    return scene


def two_candidates_in_same_term() -> Scenario:
    """Let two partitioned nodes campaign in the same term, the second before the voter knows that the first
    won.
    """
    scene = Scenario()
    scene.command(OWNER, TakeOutOfService(hierarchy=SERVICE))
    scene.run(2 * GRANT_MS)
    scene.network.partition(OWNER, CANDIDATE)
    for node in (OWNER, CANDIDATE):
        scene.command(node, BringInService(hierarchy=SERVICE, node=node))
        scene.run(2 * LATENCY_MS)
    scene.wait_for_owner(OWNER, GRANT_MS)
    scene.run(GRANT_MS)
    return scene


def owner_receives_vote_request() -> Scenario:
    """Send the owner a delayed vote request for a later term."""
    scene = Scenario()
    register, machine = scene.node(OWNER).context.authority.register(SERVICE), scene.machines[CANDIDATE]
    assert machine.agent is not None
    request = VoteRequest(hierarchy=SERVICE, term=register.term + 1, register=register)
    scene.network.send(machine, machine.agent, OWNER, request)
    scene.run(4 * GRANT_MS)
    return scene


def adopted_resource_fails_before_fencing() -> Scenario:
    """Restart a new owner's agent, whose check the unfenced former owner answers once."""
    scene = Scenario(cluster=replace(CLUSTER, fencing=Fencing.REQUIRED))
    scene.script.fence_works = False
    scene.power_off(OWNER)
    scene.wait_for_owner(CANDIDATE, 4 * GRANT_MS)
    scene.run(GRANT_MS)
    scene.crash(CANDIDATE)
    scene.script.once(CANDIDATE, Tag("h0-low"), Action.CHECK, ScriptedResult(Outcome.OK))
    scene.start(CANDIDATE)
    scene.run(4 * GRANT_MS)
    return scene


Schedule = Callable[[], Scenario]
SCHEDULES: dict[str, Schedule] = {  # By the name of the mutant that each scenario detects.
    "restarted_voter_ignores_promise": voter_restarts,
    "voter_votes_twice_in_term": two_candidates_in_same_term,
    "owner_votes_for_rival": owner_receives_vote_request,
    "no_allowance_for_drift": clocks_drift_apart,
    "heartbeat_without_echo_does_not_bind": restarted_owner_sends_one_heartbeat,
    "voter_ignores_owner_timeouts": owner_has_longer_timeout,
    "maintenance_outranks_authority": maintenance_ends_during_partition,
    "maintenance_is_never_renewed": maintenance_expires_beside_stopped_resource,
    "adopted_hierarchy_recovers_before_fencing": adopted_resource_fails_before_fencing,
    "restart_forgets_owner_timeouts": voter_with_short_timeout_restarts,
    "arbiter_record_omits_timeouts": owner_timeout_raised_while_peer_is_off,
    "restart_forgets_running_resources": partitioned_owner_restarts,
    "restarted_owner_reuses_grants": owner_restarts_near_lease_expiry,
    "arbiter_grant_counts_from_response": arbiter_response_is_late,
    "extended_lease_not_shortened": peer_returns_briefly,
    "guardian_waits_for_extended_lease": lone_owner_restarts_and_hangs,
    "extended_lease_ignores_drift": clocks_drift_during_extended_lease,
}


def find_violation(schedule: Schedule) -> ViolationError | None:
    """Run a directed scenario, and return the invariant violation that it raises, or None."""
    try:
        schedule()
    except ViolationError as violation:
        return violation
    return None
