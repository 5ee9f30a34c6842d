"""Directed scenarios for the rules in `agent.core.authority.membership_change`. See `directed`.

Hosts are replaced one at a time, as an operator would do it, and the old hosts are later powered on again.
"""

from __future__ import annotations

from dataclasses import replace

from agent.core.enums import Action, OnAuthorityLost, PeerStanding
from agent.core.ids import NodeId, Tag
from agent.core.messages import BringInService
from agent.core.model import Cluster
from tests.simulated.arbiter import FIRST
from tests.simulated.machine import Machine
from tests.simulated.script import Turn
from tests.simulated.violation import Violation
from tests.simulation.directed import (
    ARBITRATED,
    CANDIDATE,
    CLUSTER,
    GRANT_MS,
    OWNER,
    SERVICE,
    SOON_MS,
    VOTER,
    Scene,
    Schedule,
)

SECOND = "second"  # The fingerprint of another arbiter.
MORE = (NodeId("n4"), NodeId("n5"))
FIVE = replace(CLUSTER, nodes=(*CLUSTER.nodes, *MORE), witnesses=(VOTER, *MORE))
STOPPING = replace(CLUSTER, on_authority_lost=OnAuthorityLost.STOP, stop_within_ms=8 * GRANT_MS)
OLD = NodeId("old")  # The key in `machines` of a host whose name was given to a new host.


class Staffed(Scene):
    """A directed scenario, starting from a healthy cluster, whose voters the test changes step by step.

    `hosts_by_list` maps the fingerprint (`mark`) of each voter list to the hosts that its node names refer
    to.
    """

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster=replace(cluster, voters_mark="0", arbiters=(FIRST,)))
        self.lists = {"0": dict(self.machines)}
        for machine in self.machines.values():
            machine.knows = self.lists["0"]

    def without(self, *nodes: NodeId, mark: str) -> Cluster:
        """Publish and return a configuration without these nodes. No running agent activates it yet."""
        before = self.cluster
        staying = tuple(node for node in before.nodes if node not in nodes)
        specs = [replace(spec, nodes=tuple(set(spec.nodes) - set(nodes))) for spec in before.hierarchies]
        witnesses = tuple(node for node in before.witnesses if node not in nodes)
        self.cluster = replace(
            before,
            nodes=staying,
            witnesses=witnesses,
            hierarchies=tuple(specs),
            replaced=(*before.replaced, *nodes),
            voters_mark=mark,
        )
        self.lists[mark] = {node: self.machines[node] for node in staying}
        return self.cluster

    def replaced(self, node: NodeId, mark: str) -> Cluster:
        """Publish and return a configuration in which a new host replaces `node`. The old host's key becomes
        `OLD`.
        """
        return self.with_new(node, replace(self.cluster, replaced=(node,), voters_mark=mark))

    def with_new(self, node: NodeId, after: Cluster) -> Cluster:
        """Publish and return `after`, and start a new host named `node` with it. The old host's key becomes
        `OLD`.
        """
        self.cluster, mark = after, after.voters_mark
        new = Machine(node, self.cluster, id="new", persist_ms=1)
        self.machines[OLD], self.machines[node] = self.machines[node], new
        known = {name: machine for name, machine in self.machines.items() if name in self.cluster.nodes}
        new.knows = self.lists[mark] = known
        self.start(node)
        return self.cluster

    def with_arbiters(self, *arbiters: str, mark: str) -> Cluster:
        """Publish and return a configuration in which these arbiters cast one joint vote."""
        self.cluster, self.lists[mark] = (
            replace(self.cluster, arbiters=arbiters, voters_mark=mark),
            self.lists["0"],
        )
        return self.cluster

    def why_not(self, node: NodeId, after: Cluster) -> str:
        """Return the reason why the node's core currently rejects the membership change, or "" if it
        accepts.
        """
        core = self.node(node)
        return core.parts.authority.why_no_change(after, core.state.stepped_at)

    def takes_up_soon(self, node: NodeId, after: Cluster) -> None:
        """Wait until the node's core accepts the membership change, then restart its agent with `after`."""
        assert self.run_until(lambda: not self.why_not(node, after), 40 * GRANT_MS), self.why_not(node, after)
        self.takes_up(node, after)

    def takes_up(self, node: NodeId, after: Cluster, *, without_arbiter: bool = False) -> bool:
        """Restart the node's agent with `after` if its core accepts the change. Return whether it did.

        With `without_arbiter`, the agent is killed instead of stopped, and the new agent cannot reach the
        arbiter.
        """
        machine = self.machines[node]
        if self.why_not(node, after):
            return False
        self.crash(node) if without_arbiter else self.stop(node)
        self.run(SOON_MS)
        self.crash(node)  # In case the agent has not exited yet.
        machine.cluster, machine.knows = after, self.lists[after.voters_mark]
        if without_arbiter:
            self.arbiter.unreachable.add(node)
        self.start(node)
        return True


def the_replaced_machine_returns() -> Staffed:
    """Boot a replaced host while the arbiter's vote is free, because the owner relies on the new host's
    grants.
    """
    scene = Staffed(ARBITRATED)
    scene.power_off(CANDIDATE)
    scene.run(4 * GRANT_MS)
    assert scene.takes_up(OWNER, scene.replaced(CANDIDATE, "1"))
    scene.run(10 * GRANT_MS)
    assert scene.in_service(SERVICE) == [OWNER]
    scene.boot(OLD)
    scene.run(10 * GRANT_MS)
    return scene


def a_removed_machine_returns() -> Staffed:
    """Remove a host without an entry in `cluster.replaced`, reuse its name, and boot the removed host again.

    Without that entry, the final voter list would be identical to the first.
    """
    scene = Staffed(ARBITRATED)
    first = scene.cluster
    scene.power_off(CANDIDATE)
    scene.run(4 * GRANT_MS)
    without = replace(scene.without(CANDIDATE, mark="1"), replaced=())
    if not scene.takes_up(OWNER, without):
        return scene
    scene.run(10 * GRANT_MS)
    assert scene.takes_up(OWNER, scene.with_new(CANDIDATE, first))
    scene.run(10 * GRANT_MS)
    assert scene.in_service(SERVICE) == [OWNER]
    scene.boot(OLD)
    scene.run(10 * GRANT_MS)
    return scene


def a_new_machine_is_heard_by_the_owner_alone() -> Staffed:
    """Replace a host while the owner cannot reach the arbiter, which therefore still votes for the old
    host.
    """
    scene = Staffed(ARBITRATED)
    scene.power_off(CANDIDATE)
    scene.run(4 * GRANT_MS)
    after = scene.replaced(CANDIDATE, "1")
    scene.network.part(OWNER, CANDIDATE)
    scene.boot(OLD)
    scene.run(8 * GRANT_MS)
    assert scene.takes_up(OWNER, after, without_arbiter=True)
    scene.network.heal()
    assert scene.run_until(lambda: not scene.machines[OWNER].powered, 4 * GRANT_MS)
    scene.boot(OWNER)
    scene.run(20 * GRANT_MS)
    return scene


def a_new_machine_isnt_heard_by_the_owner() -> Staffed:
    """Replace the witness while the owner keeps the old voter list and gets grants from the old witness."""
    scene = Staffed(CLUSTER)
    scene.power_off(VOTER)
    scene.run(4 * GRANT_MS)
    assert scene.takes_up(CANDIDATE, scene.replaced(VOTER, "1"))
    scene.run(4 * GRANT_MS)
    scene.boot(OLD)
    scene.run(GRANT_MS)
    scene.network.part(OWNER, CANDIDATE)
    scene.run(10 * GRANT_MS)
    return scene


def two_go_at_once() -> Staffed:
    """Try to remove two of five voters in one change, which would allow two disjoint majorities."""
    scene = Staffed(FIVE)
    _switch_off(scene, MORE)
    after = scene.without(*MORE, mark="1")
    for node in (CANDIDATE, VOTER):
        scene.takes_up(node, after)
        scene.run(4 * GRANT_MS)
    _those_return(scene, MORE)
    return scene


def two_go_before_the_owner_knows_of_one() -> Staffed:
    """Try to remove two of five voters in two changes while the owner has activated neither."""
    scene = Staffed(FIVE)
    for mark, node in enumerate(MORE, start=1):
        _switch_off(scene, (node,))
        after = scene.without(node, mark=str(mark))
        for remaining in (CANDIDATE, VOTER):
            scene.takes_up(remaining, after)
            scene.run(4 * GRANT_MS)
    _those_return(scene, MORE)
    return scene


def an_owner_goes() -> Staffed:
    """Try to replace the owner's host before a takeover, so that the new host would be mistaken for the
    owner.
    """
    scene = Staffed(ARBITRATED)
    scene.network.part(OWNER, CANDIDATE)
    scene.run(GRANT_MS * 3 // 4)  # The owner takes the arbiter's vote.
    scene.network.heal()
    scene.run(4 * GRANT_MS)
    scene.power_off(OWNER)
    candidate = scene.node(CANDIDATE).parts
    while candidate.standing_of(OWNER) is not PeerStanding.LOST:
        scene.run(1)
    scene.takes_up(CANDIDATE, scene.replaced(OWNER, "1"))
    scene.run(40 * GRANT_MS)
    if len(scene.in_service(SERVICE)) != 1:
        raise Violation(f"{SERVICE} runs on {scene.in_service(SERVICE)}")
    return scene


def another_arbiter_votes() -> Staffed:
    """Try to switch the candidate to another arbiter in one step while the owner still uses the old one."""
    scene = Staffed(ARBITRATED)
    scene.takes_up(CANDIDATE, scene.with_arbiters(SECOND, mark="1"))
    scene.run(4 * GRANT_MS)
    scene.network.part(OWNER, CANDIDATE)
    scene.run(10 * GRANT_MS)
    return scene


def a_second_arbiter_votes_too() -> Staffed:
    """Add a second arbiter on the candidate only, while the owner relies on the vote of the first alone."""
    scene = Staffed(ARBITRATED)
    assert scene.takes_up(CANDIDATE, scene.with_arbiters(FIRST, SECOND, mark="1"))
    scene.run(4 * GRANT_MS)
    scene.network.part(OWNER, CANDIDATE)
    scene.run(10 * GRANT_MS)
    return scene


def the_machine_that_goes_wins_unheard() -> Staffed:
    """Let a departing host win a term, and cut it off before its voter learns the result.

    The replacement host, which has the same node name, then gives up that term.
    """
    scene, after = _given_to_the_machine_that_goes()
    old = scene.node(OLD).parts.authority
    while old.register(SERVICE).owner != OWNER:
        scene.run(1)
    scene.network.part(OWNER, CANDIDATE)
    scene.takes_up_soon(CANDIDATE, after)
    scene.network.heal()
    scene.run(20 * GRANT_MS)
    return scene


def its_voter_returns_without_a_disk() -> Staffed:
    """Let a departing host win a term, then boot its voter with an empty disk and the new configuration.

    That voter is the last node that the replacement host was waiting for before it can vote.
    """
    scene, after = _given_to_the_machine_that_goes()
    scene.run(4 * GRANT_MS)
    scene.lose_disk(CANDIDATE)
    machine = scene.machines[CANDIDATE]
    machine.id, machine.cluster, machine.knows = "another", after, scene.lists["1"]
    scene.boot(CANDIDATE)
    scene.run(20 * GRANT_MS)
    return scene


def two_changes_while_an_owner_stops() -> Staffed:
    """Remove the witness and add an arbiter while the owner is slowly stopping its resources.

    Neither voter of the next majority has made a promise to the owner.
    """
    scene = Staffed(STOPPING)
    _stops_slowly(scene)
    scene.network.part(OWNER, CANDIDATE)
    assert scene.run_until(lambda: scene.node(CANDIDATE).state.quorum.seats[SERVICE].claim, 20 * GRANT_MS)
    scene.run(GRANT_MS)
    scene.power_off(VOTER)
    scene.run(GRANT_MS * 3 // 2)
    scene.network.heal()
    without = scene.without(VOTER, mark="1")
    for node in (CANDIDATE, OWNER):
        scene.takes_up_soon(node, without)
    scene.cluster, scene.lists["2"] = replace(without, arbiter=True, voters_mark="2"), scene.lists["1"]
    scene.takes_up_soon(CANDIDATE, scene.cluster)
    scene.run(GRANT_MS // 2)
    scene.network.part(OWNER, CANDIDATE)
    scene.run(20 * GRANT_MS)
    return scene


def _given_to_the_machine_that_goes() -> tuple[Staffed, Cluster]:
    """Start a switchover to a departing host, from a node that lacks the new voter list that the witness
    has.
    """
    scene = Staffed(STOPPING)
    scene.command(OWNER, BringInService(hierarchy=SERVICE, node=CANDIDATE))
    scene.run(4 * GRANT_MS)
    _switch_off(scene, (OWNER,))
    after = scene.replaced(OWNER, "1")
    scene.takes_up_soon(VOTER, after)
    scene.boot(OLD)
    scene.run(12 * GRANT_MS)
    _stops_slowly(scene)
    scene.command(CANDIDATE, BringInService(hierarchy=SERVICE, node=OWNER))
    return scene, after


def _stops_slowly(scene: Staffed) -> None:
    scene.script.always(OWNER, Tag("h0-low"), Action.REMOVE, Turn(takes_ms=5 * GRANT_MS))


def _switch_off(scene: Staffed, nodes: tuple[NodeId, ...]) -> None:
    for node in nodes:
        scene.power_off(node)
    scene.run(4 * GRANT_MS)


def _those_return(scene: Staffed, nodes: tuple[NodeId, ...]) -> None:
    """Boot the removed nodes, which vote for the owner, and then cut the owner off from the remaining
    nodes.
    """
    for node in nodes:
        scene.boot(node)
    scene.run(GRANT_MS)
    scene.network.part(OWNER, CANDIDATE)
    scene.network.part(OWNER, VOTER)
    scene.run(10 * GRANT_MS)


SCHEDULES: dict[str, Schedule] = {
    "an_outdated_node_writes_at_the_arbiter": the_replaced_machine_returns,
    "a_machine_that_went_is_forgotten": a_removed_machine_returns,
    "a_new_voter_doesnt_wait_for_the_arbiter": a_new_machine_is_heard_by_the_owner_alone,
    "a_new_voter_votes_at_once": a_new_machine_isnt_heard_by_the_owner,
    "voters_change_by_leaps": two_go_at_once,
    "a_change_doesnt_wait_for_the_one_before": two_go_before_the_owner_knows_of_one,
    "a_promise_passes_to_the_next_machine": the_machine_that_goes_wins_unheard,
    "a_new_machine_inherits_no_promise": its_voter_returns_without_a_disk,
    "a_change_follows_the_one_before_at_once": two_changes_while_an_owner_stops,
    "an_owner_may_go": an_owner_goes,
    "an_arbiter_is_replaced_at_once": another_arbiter_votes,
    "one_of_two_arbiters_suffices": a_second_arbiter_votes_too,
}
