"""Directed scenarios: fixed fault sequences for protocol rules that random faults rarely exercise.

In these clusters, one grant gives a node a majority. It comes from the witness `VOTER`, or from an arbiter in
its place. In the typical scenario, `OWNER` is cut off, and `CANDIDATE` takes over as soon as the voter allows
it. The scenario ends when the candidate owns the hierarchy or starts to restore it. The usual invariant
checkers run throughout.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from agent.core.enums import Quorum
from agent.core.events import Event
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import BringInService, Maintain, Maintenance, TakeOutOfService, VoteRequest
from agent.core.model import Cluster, CommPath, Heartbeat, Hierarchy, Resource
from agent.core.protocol_version import FIRST
from tests.simulated.machine import Agent, Machine
from tests.simulated.setting import Setting
from tests.simulated.violation import Violation
from tests.simulated.world import World
from tests.simulation.options import MOST_DRIFT, PATHS
from tests.simulation.run import HEALED_WITHIN, well

OWNER, CANDIDATE, VOTER = NodeId("n1"), NodeId("n2"), NodeId("n3")
SERVICE = HierarchyId("h0")
INTERVAL_MS = 2_500
GRANT_MS = 8 * INTERVAL_MS
# The smallest margin that seeds generate, so that it does not mask clock drift.
MARGIN_MS = GRANT_MS // 1_000
WAY_MS = 1
SOON_MS = 4 * WAY_MS  # Long enough for the datagrams in flight to arrive.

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
ARBITRATED = replace(CLUSTER, nodes=(OWNER, CANDIDATE), witnesses=(), arbiter=True, alone_ms=0)
ALONE_MS = 40 * GRANT_MS  # Long enough for clock drift to matter.
PATIENT = replace(ARBITRATED, alone_ms=ALONE_MS)
HASTY = Heartbeat(interval_ms=INTERVAL_MS, dead_after_ms=GRANT_MS // 2)


class Heard(NamedTuple):
    """One event that the voter received, with the state of its grant to the owner at that time."""

    at: int  # In simulation time.
    life: int  # The voter's incarnation.
    event: Event
    granted_until: int  # The time at which the owner stops relying on the voter's grant.

    @property
    def granted(self) -> bool:
        """Return whether the owner still relied on the voter's grant when the event arrived."""
        return self.at < self.granted_until


class Scene(World):
    """A healthy cluster with the hierarchy in service on `OWNER`, as the start of a directed scenario.

    `drift` is each node's clock drift in parts per 10,000. The nodes in `short_timeout_nodes` are configured
    with half the `dead_after` of the others.
    """

    def __init__(
        self,
        drift: dict[NodeId, int] | None = None,
        *hasty: NodeId,
        cluster: Cluster = CLUSTER,
        guarded: bool = True,
    ) -> None:
        self.voter_heard = list[Heard]()
        clusters = dict.fromkeys(hasty, replace(cluster, heartbeat=HASTY))
        setting = Setting(drift=drift or {}, clusters=clusters, guarded=guarded, persist_ms=1, way_ms=WAY_MS)
        super().__init__(cluster, setting)
        self.start()
        assert self.run_until(lambda: well(self, SERVICE), HEALED_WITHIN * GRANT_MS)
        # Another node may have won at startup.
        self.command(OWNER, BringInService(hierarchy=SERVICE, node=OWNER))
        self.run(10 * GRANT_MS)
        assert self.in_service(SERVICE) == self.holders(SERVICE) == [OWNER]

    def step(self, machine: Machine, agent: Agent, event: Event) -> None:
        """Run one step, and record the event if the voter receives it."""
        if machine.name == VOTER:
            received = Heard(self.now, agent.incarnation, event, self._granted_until())
            self.voter_heard.append(received)
        super().step(machine, agent, event)

    def wait_for(self, owner: NodeId, within_ms: int) -> None:
        """Advance to the exact millisecond at which `owner` gains authority. Raise `ViolationError` on
        timeout.
        """
        deadline = self.now + within_ms
        while owner not in self.holders(SERVICE):
            if self.now >= deadline:
                raise Violation(f"{owner} doesn't own it after {within_ms} ms")
            self.run(1)

    def wait_for_record(self, *, long: bool) -> None:
        """Advance to the exact millisecond at which the `long` (extended lease) flag at the arbiter has this
        value.
        """
        deadline = self.now + 4 * GRANT_MS
        while (record := self.arbiter.held.get(SERVICE, (None, None))[0]) is None or record.long != long:
            assert self.now < deadline, record
            self.run(1)

    def renewal(self) -> str | None:
        """Wait for the owner's next write to the arbiter, and return its version.

        The owner's agent is frozen right after the write, so that it processes the response late.
        """
        before = self.arbiter.held[SERVICE]
        while self.arbiter.held[SERVICE] == before:
            self.run(1)
        self.pause(OWNER, GRANT_MS // 4)
        self.run(GRANT_MS // 20)
        return self.arbiter.held[SERVICE][1]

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
        return machine.when(claim.lease.until[VOTER])


def a_voter_restarts(*hasty: NodeId) -> Scene:
    """Restart the voter, and let the candidate request its vote while the owner still relies on its grant.

    After the restart, the voter knows its vote but not when its promise expires.
    """
    scene = Scene({}, *hasty)
    scene.network.part(OWNER, CANDIDATE)
    # The candidate's own promise is about to expire, but the voter still grants the owner.
    scene.run(GRANT_MS)
    scene.network.part(OWNER, VOTER)
    scene.run(SOON_MS)  # No heartbeat of the owner remains in flight to bind the restarted voter.
    scene.crash(VOTER)
    scene.start(VOTER)
    scene.wait_for(CANDIDATE, 4 * GRANT_MS)
    return scene


def clocks_run_apart() -> Scene:
    """Cut off an owner whose clock is slow while its peers' clocks are fast.

    The owner still receives the replies to its last heartbeats, so its lease lasts as long as possible.
    """
    scene = Scene({OWNER: -MOST_DRIFT, CANDIDATE: MOST_DRIFT, VOTER: MOST_DRIFT})
    scene.network.silence(OWNER, CANDIDATE)
    scene.network.silence(OWNER, VOTER)
    scene.run(INTERVAL_MS + SOON_MS)  # Let the replies arrive.
    scene.network.part(OWNER, CANDIDATE)
    scene.network.part(OWNER, VOTER)
    scene.wait_for(CANDIDATE, 4 * GRANT_MS)
    return scene


def a_new_life_is_heard_once() -> Scene:
    """Let only one heartbeat of a restarted owner reach the voter. It echoes nothing but still earns a
    grant.
    """
    scene = Scene()
    scene.network.part(OWNER, CANDIDATE)
    scene.crash(OWNER)
    scene.run(GRANT_MS // 2)  # The resources keep running while the promises to the previous run age.
    scene.start(OWNER)
    scene.run(SOON_MS)
    scene.network.silence(OWNER, VOTER)  # No second heartbeat arrives.
    scene.wait_for(OWNER, INTERVAL_MS + SOON_MS)  # Let the reply arrive.
    scene.network.part(OWNER, VOTER)
    scene.wait_for(CANDIDATE, 4 * GRANT_MS)
    return scene


def the_owner_counts_longer() -> Scene:
    """Cut off an owner whose `dead_after` is twice that of its peers."""
    scene = Scene({}, CANDIDATE, VOTER)
    scene.network.part(OWNER, CANDIDATE)
    scene.network.part(OWNER, VOTER)
    scene.wait_for(CANDIDATE, 4 * GRANT_MS)
    return scene


def a_hasty_voter_restarts() -> Scene:
    """Restart a voter with a shorter `dead_after`, which then knows the owner's timeouts only from its
    disk.
    """
    return a_voter_restarts(CANDIDATE, VOTER)


def the_owner_came_to_count_longer() -> Scene:
    """Raise the owner's `dead_after` while the candidate is off, so that only the arbiter's record reveals
    it.
    """
    scene = Scene({}, OWNER, CANDIDATE, cluster=ARBITRATED)
    scene.command(OWNER, TakeOutOfService(hierarchy=SERVICE))
    scene.run(INTERVAL_MS)
    scene.power_off(CANDIDATE)
    scene.crash(OWNER)
    scene.machines[OWNER].cluster = ARBITRATED
    scene.start(OWNER)
    scene.run(INTERVAL_MS)
    scene.command(OWNER, BringInService(hierarchy=SERVICE, node=OWNER))
    scene.wait_for(OWNER, 4 * GRANT_MS)
    scene.network.part(OWNER, CANDIDATE)
    scene.boot(CANDIDATE)
    scene.run(4 * GRANT_MS)
    scene.arbiter.unreachable.add(OWNER)
    scene.wait_for(CANDIDATE, 4 * GRANT_MS)
    return scene


def an_answer_is_late() -> Scene:
    """Delay the response to the owner's last renewal at the arbiter until after the candidate has read that
    record.
    """
    scene = Scene(cluster=ARBITRATED)
    scene.network.part(OWNER, CANDIDATE)
    scene.run(2 * GRANT_MS)
    deadline = scene.now + 100 * GRANT_MS
    while scene.renewal() != scene.version_known_to(CANDIDATE):
        assert scene.now < deadline
    scene.arbiter.unreachable.add(OWNER)
    scene.wait_for(CANDIDATE, 4 * GRANT_MS)
    return scene


def alone(drift: dict[NodeId, int] | None = None) -> Scene:
    """Return a scenario in which the owner is cut off from its peer and holds an extended lease at the
    arbiter.
    """
    scene = Scene(drift, cluster=PATIENT)
    scene.network.part(OWNER, CANDIDATE)
    scene.wait_for_record(long=True)
    scene.run(GRANT_MS)
    return scene


def a_peer_is_back_for_a_moment() -> Scene:
    """Reconnect the peer just long enough for the owner to shorten its extended lease, then isolate the
    owner.
    """
    scene = alone()
    scene.network.heal()
    scene.wait_for_record(long=False)
    scene.network.part(OWNER, CANDIDATE)
    scene.arbiter.unreachable.add(OWNER)
    scene.wait_for(CANDIDATE, 4 * GRANT_MS)
    return scene


def a_lone_owners_next_life_hangs() -> Scene:
    """Restart an owner that has an extended lease, and freeze the new agent once it has requested a normal
    lease.
    """
    scene = alone()
    scene.crash(OWNER)
    scene.start(OWNER)
    scene.wait_for_record(long=False)
    scene.pause(OWNER, ALONE_MS)
    scene.wait_for(CANDIDATE, 4 * GRANT_MS)
    scene.run(SOON_MS)  # Let the candidate start its resources.
    return scene


def clocks_run_apart_for_long() -> Scene:
    """Let an extended lease expire while the owner's clock is slow and the candidate's clock is fast."""
    scene = alone({OWNER: -MOST_DRIFT, CANDIDATE: MOST_DRIFT})
    scene.arbiter.unreachable.add(OWNER)
    scene.run(ALONE_MS * 8 // 10)  # The last renewal was at most a tenth of the lease ago.
    scene.wait_for(CANDIDATE, ALONE_MS)
    return scene


def an_older_candidate_comes() -> Scene:
    """Downgrade the candidate to the first release, unknown to the owner, while the owner has an extended
    lease.
    """
    scene = alone()
    scene.power_off(CANDIDATE)
    scene.machines[CANDIDATE].speaks = FIRST
    scene.boot(CANDIDATE)
    scene.run(GRANT_MS)
    scene.arbiter.unreachable.add(OWNER)
    scene.run(10 * GRANT_MS)
    return scene


def an_older_peer_is_left() -> Scene:
    """Let an owner run alone and then fail permanently, so that a peer of the first release must take
    over.
    """
    scene = Scene(cluster=PATIENT)
    scene.crash(CANDIDATE)
    scene.machines[CANDIDATE].speaks = FIRST
    scene.start(CANDIDATE)
    scene.run(GRANT_MS)
    scene.power_off(CANDIDATE)
    scene.run(4 * GRANT_MS)
    scene.power_off(OWNER)
    scene.boot(CANDIDATE)
    scene.wait_for(CANDIDATE, 10 * GRANT_MS)
    return scene


def an_owner_restarts_cut_off(after_ms: int = 0) -> Scene:
    """Restart a partitioned owner. Its new agent gets no grants, but must stop the resources before the
    takeover.
    """
    scene = Scene()
    scene.network.part(OWNER, CANDIDATE)
    scene.network.part(OWNER, VOTER)
    scene.run(after_ms)
    scene.crash(OWNER)
    scene.start(OWNER)
    scene.wait_for(CANDIDATE, 4 * GRANT_MS)
    scene.run(SOON_MS)
    return scene


def an_owner_restarts_late() -> Scene:
    """Restart a partitioned owner shortly before the grants to its previous run expire."""
    return an_owner_restarts_cut_off(after_ms=GRANT_MS * 8 // 10)


def maintenance_ends_for_others() -> Scene:
    """End maintenance on the majority side while the partitioned owner still considers it active."""
    scene = Scene()
    record = Maintenance(hierarchy=SERVICE, until_ms=scene.now + 100 * GRANT_MS)
    scene.command(OWNER, Maintain(word=record))
    scene.run(INTERVAL_MS)
    scene.network.part(OWNER, CANDIDATE)
    scene.network.part(OWNER, VOTER)
    scene.command(CANDIDATE, Maintain(word=replace(record, until_ms=0)))
    scene.wait_for(CANDIDATE, 4 * GRANT_MS)
    scene.run(SOON_MS)
    return scene


def two_ask_for_the_same_term() -> Scene:
    """Let two partitioned nodes campaign in the same term, the second before the voter knows that the first
    won.
    """
    scene = Scene()
    scene.command(OWNER, TakeOutOfService(hierarchy=SERVICE))
    scene.run(2 * GRANT_MS)
    scene.network.part(OWNER, CANDIDATE)
    for node in (OWNER, CANDIDATE):
        scene.command(node, BringInService(hierarchy=SERVICE, node=node))
        scene.run(2 * WAY_MS)
    scene.wait_for(OWNER, GRANT_MS)
    scene.run(GRANT_MS)
    return scene


def the_owner_is_asked_for_its_vote() -> Scene:
    """Send the owner a delayed vote request for a later term."""
    scene = Scene()
    register, machine = scene.node(OWNER).parts.authority.register(SERVICE), scene.machines[CANDIDATE]
    assert machine.agent is not None
    request = VoteRequest(hierarchy=SERVICE, term=register.term + 1, register=register)
    scene.network.send(machine, machine.agent, OWNER, request)
    scene.run(4 * GRANT_MS)
    return scene


Schedule = Callable[[], Scene]
SCHEDULES: dict[str, Schedule] = {  # By the name of the mutant that each scenario detects.
    "a_restarted_voter_is_free": a_voter_restarts,
    "a_voter_votes_twice_in_a_term": two_ask_for_the_same_term,
    "an_owner_votes_while_it_owns": the_owner_is_asked_for_its_vote,
    "no_allowance_for_drift": clocks_run_apart,
    "only_counted_heartbeats_bind": a_new_life_is_heard_once,
    "a_voter_knows_no_times_but_its_own": the_owner_counts_longer,
    "maintenance_outranks_authority": maintenance_ends_for_others,
    "an_owners_times_are_forgotten": a_hasty_voter_restarts,
    "the_arbiter_tells_no_times": the_owner_came_to_count_longer,
    "what_ran_before_came_up_with_the_machine": an_owner_restarts_cut_off,
    "a_restarted_owner_goes_on": an_owner_restarts_late,
    "the_arbiters_vote_counts_from_the_answer": an_answer_is_late,
    "a_long_vote_counts_to_its_end": a_peer_is_back_for_a_moment,
    "a_guardian_waits_as_long_as_the_vote": a_lone_owners_next_life_hangs,
    "no_allowance_for_drift_in_a_long_vote": clocks_run_apart_for_long,
    "a_long_vote_has_no_format_of_its_own": an_older_candidate_comes,
    "a_long_vote_is_asked_for_whoever_can_read_it": an_older_peer_is_left,
}


def fails(schedule: Schedule) -> Violation | None:
    """Run a directed scenario, and return the invariant violation that it raises, or None."""
    try:
        schedule()
    except Violation as violation:
        return violation
    return None
