"""Schedules made by hand, each for a rule of the protocol that drawn faults hardly ever need.

One voter's grant makes an owner: that of `VOTER`, a witness, or of an arbiter in its place. `OWNER` owns it
and is cut off, `CANDIDATE` takes over as soon as the voter lets it. They are lived and looked at as any other
world is. A schedule ends when the candidate owns it, or begins to start it.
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
MARGIN_MS = GRANT_MS // 1_000  # the smallest that seeds draw: it hides no drift
WAY_MS = 1
SOON_MS = 4 * WAY_MS  # what was on its way has arrived

CLUSTER = Cluster(  # nothing but the quorum is in a takeover's way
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
ALONE_MS = 40 * GRANT_MS  # long enough for clocks that run apart
PATIENT = replace(ARBITRATED, alone_ms=ALONE_MS)
HASTY = Heartbeat(interval_ms=INTERVAL_MS, dead_after_ms=GRANT_MS // 2)


class Heard(NamedTuple):
    """What came to the voter."""

    at: int  # in the world's time
    life: int  # of the voter
    event: Event
    granted_until: int  # by then the owner will have ceased to count the voter's grant

    @property
    def granted(self) -> bool:
        """Did it count it still?"""
        return self.at < self.granted_until


class Scene(World):
    """All is well, and `OWNER` owns it; `drift` of ten thousand; the `hasty` count half as long as others."""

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
        self.command(OWNER, BringInService(hierarchy=SERVICE, node=OWNER))  # whoever was up first
        self.run(10 * GRANT_MS)
        assert self.in_service(SERVICE) == self.holders(SERVICE) == [OWNER]

    def step(self, machine: Machine, agent: Agent, event: Event) -> None:
        """Write down what comes to the voter."""
        if machine.name == VOTER:
            heard = Heard(self.now, agent.incarnation, event, self._granted_until())
            self.voter_heard.append(heard)
        super().step(machine, agent, event)

    def wait_for(self, owner: NodeId, within_ms: int) -> None:
        """To the very millisecond in which this node counts itself the owner."""
        ends = self.now + within_ms
        while owner not in self.holders(SERVICE):
            if self.now >= ends:
                raise Violation(f"{owner} doesn't own it after {within_ms} ms")
            self.run(1)

    def wait_for_record(self, *, long: bool) -> None:
        """To the very millisecond in which the arbiter's record says that it is held for long, or isn't."""
        ends = self.now + 4 * GRANT_MS
        while (record := self.arbiter.held.get(SERVICE, (None, None))[0]) is None or record.long != long:
            assert self.now < ends, record
            self.run(1)

    def renewal(self) -> str | None:
        """The version that the owner writes next; the arbiter's answer finds its agent stopped."""
        before = self.arbiter.held[SERVICE]
        while self.arbiter.held[SERVICE] == before:
            self.run(1)
        self.pause(OWNER, GRANT_MS // 4)
        self.run(GRANT_MS // 20)
        return self.arbiter.held[SERVICE][1]

    def version_known_to(self, node: NodeId) -> str | None:
        """Of the arbiter's record."""
        agent = self.machines[node].agent
        assert agent is not None, node
        return agent.node.state.quorum.seats[SERVICE].arbiter.version

    def _granted_until(self) -> int:
        """Until when the owner counts the voter's grant, in the world's time; 0: it counts none."""
        machine = self.machines[OWNER]
        seat = machine.agent.node.state.quorum.seats.get(SERVICE) if machine.agent is not None else None
        claim = seat.claim if seat is not None else None
        if claim is None or VOTER not in claim.lease.until:
            return 0
        return machine.when(claim.lease.until[VOTER])


def a_voter_restarts(*hasty: NodeId) -> Scene:
    """It knows whom it voted for, not until when it is bound, and is asked while the owner counts on it."""
    scene = Scene({}, *hasty)
    scene.network.part(OWNER, CANDIDATE)
    scene.run(GRANT_MS)  # in a moment the candidate is free; the voter grants the owner as ever
    scene.network.part(OWNER, VOTER)
    scene.run(SOON_MS)  # no heartbeat of the owner's is left that would bind the new life
    scene.crash(VOTER)
    scene.start(VOTER)
    scene.wait_for(CANDIDATE, 4 * GRANT_MS)
    return scene


def clocks_run_apart() -> Scene:
    """The owner's is slow, its peers' are fast; what they hear last is answered, so no delay hides it."""
    scene = Scene({OWNER: -MOST_DRIFT, CANDIDATE: MOST_DRIFT, VOTER: MOST_DRIFT})
    scene.network.silence(OWNER, CANDIDATE)
    scene.network.silence(OWNER, VOTER)
    scene.run(INTERVAL_MS + SOON_MS)  # the answers
    scene.network.part(OWNER, CANDIDATE)
    scene.network.part(OWNER, VOTER)
    scene.wait_for(CANDIDATE, 4 * GRANT_MS)
    return scene


def a_new_life_is_heard_once() -> Scene:
    """The first heartbeat of an owner's new life echoes nothing, and yet is answered with a grant."""
    scene = Scene()
    scene.network.part(OWNER, CANDIDATE)
    scene.crash(OWNER)
    scene.run(GRANT_MS // 2)  # its services go on, and the promises to its former life run out
    scene.start(OWNER)
    scene.run(SOON_MS)
    scene.network.silence(OWNER, VOTER)  # no second one gets there
    scene.wait_for(OWNER, INTERVAL_MS + SOON_MS)  # the answer
    scene.network.part(OWNER, VOTER)
    scene.wait_for(CANDIDATE, 4 * GRANT_MS)
    return scene


def the_owner_counts_longer() -> Scene:
    """Its peers are of a version, or have a file, in which all times are half as long."""
    scene = Scene({}, CANDIDATE, VOTER)
    scene.network.part(OWNER, CANDIDATE)
    scene.network.part(OWNER, VOTER)
    scene.wait_for(CANDIDATE, 4 * GRANT_MS)
    return scene


def a_hasty_voter_restarts() -> Scene:
    """It knows by its disk alone for how long the owner counts."""
    return a_voter_restarts(CANDIDATE, VOTER)


def the_owner_came_to_count_longer() -> Scene:
    """While the candidate was off, which then hears of it from nobody but the arbiter."""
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
    """The owner hears that its last renewal was taken when the candidate has long read it."""
    scene = Scene(cluster=ARBITRATED)
    scene.network.part(OWNER, CANDIDATE)
    scene.run(2 * GRANT_MS)
    ends = scene.now + 100 * GRANT_MS
    while scene.renewal() != scene.version_known_to(CANDIDATE):
        assert scene.now < ends
    scene.arbiter.unreachable.add(OWNER)
    scene.wait_for(CANDIDATE, 4 * GRANT_MS)
    return scene


def alone(drift: dict[NodeId, int] | None = None) -> Scene:
    """The owner hears no other node, and has the arbiter's vote for long."""
    scene = Scene(drift, cluster=PATIENT)
    scene.network.part(OWNER, CANDIDATE)
    scene.wait_for_record(long=True)
    scene.run(GRANT_MS)
    return scene


def a_peer_is_back_for_a_moment() -> Scene:
    """Just long enough for the arbiter's record to be short again."""
    scene = alone()
    scene.network.heal()
    scene.wait_for_record(long=False)
    scene.network.part(OWNER, CANDIDATE)
    scene.arbiter.unreachable.add(OWNER)
    scene.wait_for(CANDIDATE, 4 * GRANT_MS)
    return scene


def a_lone_owners_next_life_hangs() -> Scene:
    """It has asked the arbiter as any new life does, for one grant."""
    scene = alone()
    scene.crash(OWNER)
    scene.start(OWNER)
    scene.wait_for_record(long=False)
    scene.pause(OWNER, ALONE_MS)
    scene.wait_for(CANDIDATE, 4 * GRANT_MS)
    scene.run(SOON_MS)  # it starts everything
    return scene


def clocks_run_apart_for_long() -> Scene:
    """The owner's is slow, and that of whoever waits for the arbiter's vote is fast."""
    scene = alone({OWNER: -MOST_DRIFT, CANDIDATE: MOST_DRIFT})
    scene.arbiter.unreachable.add(OWNER)
    scene.run(ALONE_MS * 8 // 10)  # the last renewal was a tenth of it before, at most
    scene.wait_for(CANDIDATE, ALONE_MS)
    return scene


def an_older_candidate_comes() -> Scene:
    """Its node was put back to the first release while it was off, and nobody has heard it since."""
    scene = alone()
    scene.power_off(CANDIDATE)
    scene.machines[CANDIDATE].speaks = FIRST
    scene.boot(CANDIDATE)
    scene.run(GRANT_MS)
    scene.arbiter.unreachable.add(OWNER)
    scene.run(10 * GRANT_MS)
    return scene


def an_older_peer_is_left() -> Scene:
    """The owner was upgraded, was alone for a while, and is gone for good."""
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
    """Its new agent was granted nothing, and still has to end what runs before anybody else starts it."""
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
    """The grants to its former life are about to end."""
    return an_owner_restarts_cut_off(after_ms=GRANT_MS * 8 // 10)


def maintenance_ends_for_others() -> Scene:
    """The owner is cut off, and its hierarchy in maintenance for all that it knows."""
    scene = Scene()
    word = Maintenance(hierarchy=SERVICE, until_ms=scene.now + 100 * GRANT_MS)
    scene.command(OWNER, Maintain(word=word))
    scene.run(INTERVAL_MS)
    scene.network.part(OWNER, CANDIDATE)
    scene.network.part(OWNER, VOTER)
    scene.command(CANDIDATE, Maintain(word=replace(word, until_ms=0)))
    scene.wait_for(CANDIDATE, 4 * GRANT_MS)
    scene.run(SOON_MS)
    return scene


def two_ask_for_the_same_term() -> Scene:
    """They don't hear each other; the second one asks before the voter knows that the first one has won."""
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
    """By a candidate whose question, for a later term, was on its way for long."""
    scene = Scene()
    register, machine = scene.node(OWNER).parts.authority.register(SERVICE), scene.machines[CANDIDATE]
    assert machine.agent is not None
    question = VoteRequest(hierarchy=SERVICE, term=register.term + 1, register=register)
    scene.network.send(machine, machine.agent, OWNER, question)
    scene.run(4 * GRANT_MS)
    return scene


Schedule = Callable[[], Scene]
SCHEDULES: dict[str, Schedule] = {  # by the breakage in `mutants` that each is made for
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
    """What a checker says of it, if one does."""
    try:
        schedule()
    except Violation as broken:
        return broken
    return None
