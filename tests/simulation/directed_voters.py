"""Directed scenarios for the rules in `agent.core.authority.membership_change`. See `directed`.

Hosts are replaced one at a time, as an operator would do it, and the old hosts are later powered on again.
"""

from dataclasses import replace

from agent.core.enums import Action, OnAuthorityLost, PeerStanding
from agent.core.ids import NodeId, Tag
from agent.core.messages import BringInService
from agent.core.model import Cluster
from tests.simulated.arbiter import FIRST_ARBITER
from tests.simulated.machine import Machine
from tests.simulated.script import ScriptedResult
from tests.simulated.violation import ViolationError
from tests.simulation.directed import (
    CANDIDATE,
    CLUSTER,
    DELIVERY_MS,
    GRANT_MS,
    OWNER,
    SERVICE,
    VOTER,
    WITH_ARBITER,
    Scenario,
    Schedule,
)

SECOND_ARBITER = "second"  # The fingerprint of another arbiter.
EXTRA_WITNESSES = (NodeId("n4"), NodeId("n5"))
FIVE_VOTERS = replace(CLUSTER, nodes=(*CLUSTER.nodes, *EXTRA_WITNESSES), witnesses=(VOTER, *EXTRA_WITNESSES))
WITH_ORDERLY_STOP = replace(CLUSTER, on_authority_lost=OnAuthorityLost.STOP, stop_within_ms=8 * GRANT_MS)
OLD = NodeId("old")  # The key in `machines` of a host whose name was given to a new host.


class MembershipScenario(Scenario):
    """A directed scenario, starting from a healthy cluster, whose voters the test changes step by step.

    `hosts_by_list` maps the fingerprint (`mark`) of each voter list to the hosts that its node names refer
    to.
    """

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster=replace(cluster, voters_mark="0", arbiters=(FIRST_ARBITER,)))
        self.hosts_by_list = {"0": dict(self.machines)}
        for machine in self.machines.values():
            machine.known_hosts = self.hosts_by_list["0"]

    def remove_nodes(self, *nodes: NodeId, mark: str) -> Cluster:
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
        self.hosts_by_list[mark] = {node: self.machines[node] for node in staying}
        return self.cluster

    def replace_host(self, node: NodeId, mark: str) -> Cluster:
        """Publish and return a configuration in which a new host replaces `node`. The old host's key becomes
        `OLD`.
        """
        return self.start_new_host(node, replace(self.cluster, replaced=(node,), voters_mark=mark))

    def start_new_host(self, node: NodeId, after: Cluster) -> Cluster:
        """Publish and return `after`, and start a new host named `node` with it. The old host's key becomes
        `OLD`.
        """
        self.cluster, mark = after, after.voters_mark
        new = Machine(node, self.cluster, id="new", persist_ms=1)
        self.machines[OLD], self.machines[node] = self.machines[node], new
        known = {name: machine for name, machine in self.machines.items() if name in self.cluster.nodes}
        new.known_hosts = self.hosts_by_list[mark] = known
        self.start(node)
        return self.cluster

    def set_arbiters(self, *arbiters: str, mark: str) -> Cluster:
        """Publish and return a configuration in which these arbiters cast one joint vote."""
        self.cluster, self.hosts_by_list[mark] = (
            replace(self.cluster, arbiters=arbiters, voters_mark=mark),
            self.hosts_by_list["0"],
        )
        return self.cluster

    def change_rejection(self, node: NodeId, after: Cluster) -> str:
        """Return the reason why the node's core currently rejects the membership change, or "" if it
        accepts.
        """
        core = self.node(node)
        return core.context.authority.membership_change_rejection(after, core.state.stepped_at)

    def activate_when_allowed(self, node: NodeId, after: Cluster) -> None:
        """Wait until the node's core accepts the membership change, then restart its agent with `after`."""
        assert self.run_until(lambda: not self.change_rejection(node, after), 40 * GRANT_MS), (
            self.change_rejection(node, after)
        )
        self.try_activate(node, after)

    def try_activate(self, node: NodeId, after: Cluster, *, without_arbiter: bool = False) -> bool:
        """Restart the node's agent with `after` if its core accepts the change. Return whether it did.

        With `without_arbiter`, the agent is killed instead of stopped, and the new agent cannot reach the
        arbiter.
        """
        machine = self.machines[node]
        if self.change_rejection(node, after):
            return False
        self.crash(node) if without_arbiter else self.stop(node)
        self.run(DELIVERY_MS)
        self.crash(node)  # In case the agent has not exited yet.
        machine.cluster, machine.known_hosts = after, self.hosts_by_list[after.voters_mark]
        if without_arbiter:
            self.arbiter.unreachable.add(node)
        self.start(node)
        return True


def replaced_host_returns() -> MembershipScenario:
    """Boot a replaced host while the arbiter's vote is free, because the owner relies on the new host's
    grants.
    """
    scene = MembershipScenario(WITH_ARBITER)
    scene.power_off(CANDIDATE)
    scene.run(4 * GRANT_MS)
    assert scene.try_activate(OWNER, scene.replace_host(CANDIDATE, "1"))
    scene.run(10 * GRANT_MS)
    assert scene.in_service(SERVICE) == [OWNER]
    scene.boot(OLD)
    scene.run(10 * GRANT_MS)
    return scene


def removed_host_returns() -> MembershipScenario:
    """Remove a host without an entry in `cluster.replaced`, reuse its name, and boot the removed host again.

    Without that entry, the final voter list would be identical to the first.
    """
    scene = MembershipScenario(WITH_ARBITER)
    first = scene.cluster
    scene.power_off(CANDIDATE)
    scene.run(4 * GRANT_MS)
    without = replace(scene.remove_nodes(CANDIDATE, mark="1"), replaced=())
    if not scene.try_activate(OWNER, without):
        return scene
    scene.run(10 * GRANT_MS)
    assert scene.try_activate(OWNER, scene.start_new_host(CANDIDATE, first))
    scene.run(10 * GRANT_MS)
    assert scene.in_service(SERVICE) == [OWNER]
    scene.boot(OLD)
    scene.run(10 * GRANT_MS)
    return scene


def arbiter_misses_replacement() -> MembershipScenario:
    """Replace a host while the owner cannot reach the arbiter, which therefore still votes for the old
    host.
    """
    scene = MembershipScenario(WITH_ARBITER)
    scene.power_off(CANDIDATE)
    scene.run(4 * GRANT_MS)
    after = scene.replace_host(CANDIDATE, "1")
    scene.network.partition(OWNER, CANDIDATE)
    scene.boot(OLD)
    scene.run(8 * GRANT_MS)
    assert scene.try_activate(OWNER, after, without_arbiter=True)
    scene.network.heal()
    assert scene.run_until(lambda: not scene.machines[OWNER].powered, 4 * GRANT_MS)
    scene.boot(OWNER)
    scene.run(20 * GRANT_MS)
    return scene


def owner_misses_replacement() -> MembershipScenario:
    """Replace the witness while the owner keeps the old voter list and gets grants from the old witness."""
    scene = MembershipScenario(CLUSTER)
    scene.power_off(VOTER)
    scene.run(4 * GRANT_MS)
    assert scene.try_activate(CANDIDATE, scene.replace_host(VOTER, "1"))
    scene.run(4 * GRANT_MS)
    scene.boot(OLD)
    scene.run(GRANT_MS)
    scene.network.partition(OWNER, CANDIDATE)
    scene.run(10 * GRANT_MS)
    return scene


def two_voters_removed_at_once() -> MembershipScenario:
    """Try to remove two of five voters in one change, which would allow two disjoint majorities."""
    scene = MembershipScenario(FIVE_VOTERS)
    _switch_off(scene, EXTRA_WITNESSES)
    after = scene.remove_nodes(*EXTRA_WITNESSES, mark="1")
    for node in (CANDIDATE, VOTER):
        scene.try_activate(node, after)
        scene.run(4 * GRANT_MS)
    _boot_removed_nodes(scene, EXTRA_WITNESSES)
    return scene


def owner_misses_two_removals() -> MembershipScenario:
    """Try to remove two of five voters in two changes while the owner has activated neither."""
    scene = MembershipScenario(FIVE_VOTERS)
    for mark, node in enumerate(EXTRA_WITNESSES, start=1):
        _switch_off(scene, (node,))
        after = scene.remove_nodes(node, mark=str(mark))
        for remaining in (CANDIDATE, VOTER):
            scene.try_activate(remaining, after)
            scene.run(4 * GRANT_MS)
    _boot_removed_nodes(scene, EXTRA_WITNESSES)
    return scene


def owner_is_replaced() -> MembershipScenario:
    """Try to replace the owner's host before a takeover, so that the new host would be mistaken for the
    owner.
    """
    scene = MembershipScenario(WITH_ARBITER)
    scene.network.partition(OWNER, CANDIDATE)
    scene.run(GRANT_MS * 3 // 4)  # The owner takes the arbiter's vote.
    scene.network.heal()
    scene.run(4 * GRANT_MS)
    scene.power_off(OWNER)
    candidate = scene.node(CANDIDATE).context
    while candidate.peer_status(OWNER) is not PeerStanding.LOST:
        scene.run(1)
    scene.try_activate(CANDIDATE, scene.replace_host(OWNER, "1"))
    scene.run(40 * GRANT_MS)
    if len(scene.in_service(SERVICE)) != 1:
        raise ViolationError(f"{SERVICE} runs on {scene.in_service(SERVICE)}")
    return scene


def arbiter_is_swapped() -> MembershipScenario:
    """Try to switch the candidate to another arbiter in one step while the owner still uses the old one."""
    scene = MembershipScenario(WITH_ARBITER)
    scene.try_activate(CANDIDATE, scene.set_arbiters(SECOND_ARBITER, mark="1"))
    scene.run(4 * GRANT_MS)
    scene.network.partition(OWNER, CANDIDATE)
    scene.run(10 * GRANT_MS)
    return scene


def second_arbiter_is_added() -> MembershipScenario:
    """Add a second arbiter on the candidate only, while the owner relies on the vote of the first alone."""
    scene = MembershipScenario(WITH_ARBITER)
    assert scene.try_activate(CANDIDATE, scene.set_arbiters(FIRST_ARBITER, SECOND_ARBITER, mark="1"))
    scene.run(4 * GRANT_MS)
    scene.network.partition(OWNER, CANDIDATE)
    scene.run(10 * GRANT_MS)
    return scene


def departing_host_wins_unnoticed() -> MembershipScenario:
    """Let a departing host win a term, and cut it off before its voter learns the result.

    The replacement host, which has the same node name, then gives up that term.
    """
    scene, after = _switch_over_to_departing_host()
    old = scene.node(OLD).context.authority
    while old.register(SERVICE).owner != OWNER:
        scene.run(1)
    scene.network.partition(OWNER, CANDIDATE)
    scene.activate_when_allowed(CANDIDATE, after)
    scene.network.heal()
    scene.run(20 * GRANT_MS)
    return scene


def voter_of_departing_host_loses_disk() -> MembershipScenario:
    """Let a departing host win a term, then boot its voter with an empty disk and the new configuration.

    That voter is the last node that the replacement host was waiting for before it can vote.
    """
    scene, after = _switch_over_to_departing_host()
    scene.run(4 * GRANT_MS)
    scene.lose_disk(CANDIDATE)
    machine = scene.machines[CANDIDATE]
    machine.id, machine.cluster, machine.known_hosts = "another", after, scene.hosts_by_list["1"]
    scene.boot(CANDIDATE)
    scene.run(20 * GRANT_MS)
    return scene


def two_changes_while_owner_stops() -> MembershipScenario:
    """Remove the witness and add an arbiter while the owner is slowly stopping its resources.

    Neither voter of the next majority has made a promise to the owner.
    """
    scene = MembershipScenario(WITH_ORDERLY_STOP)
    _slow_down_removal(scene)
    scene.network.partition(OWNER, CANDIDATE)
    assert scene.run_until(lambda: scene.node(CANDIDATE).state.quorum.seats[SERVICE].claim, 20 * GRANT_MS)
    scene.run(GRANT_MS)
    scene.power_off(VOTER)
    scene.run(GRANT_MS * 3 // 2)
    scene.network.heal()
    without = scene.remove_nodes(VOTER, mark="1")
    for node in (CANDIDATE, OWNER):
        scene.activate_when_allowed(node, without)
    scene.cluster, scene.hosts_by_list["2"] = (
        replace(without, arbiter=True, voters_mark="2"),
        scene.hosts_by_list["1"],
    )
    scene.activate_when_allowed(CANDIDATE, scene.cluster)
    scene.run(GRANT_MS // 2)
    scene.network.partition(OWNER, CANDIDATE)
    scene.run(20 * GRANT_MS)
    return scene


def _switch_over_to_departing_host() -> tuple[MembershipScenario, Cluster]:
    """Start a switchover to a departing host, from a node that lacks the new voter list that the witness
    has.
    """
    scene = MembershipScenario(WITH_ORDERLY_STOP)
    scene.command(OWNER, BringInService(hierarchy=SERVICE, node=CANDIDATE))
    scene.run(4 * GRANT_MS)
    _switch_off(scene, (OWNER,))
    after = scene.replace_host(OWNER, "1")
    scene.activate_when_allowed(VOTER, after)
    scene.boot(OLD)
    scene.run(12 * GRANT_MS)
    _slow_down_removal(scene)
    scene.command(CANDIDATE, BringInService(hierarchy=SERVICE, node=OWNER))
    return scene, after


def _slow_down_removal(scene: MembershipScenario) -> None:
    scene.script.always(OWNER, Tag("h0-low"), Action.REMOVE, ScriptedResult(takes_ms=5 * GRANT_MS))


def _switch_off(scene: MembershipScenario, nodes: tuple[NodeId, ...]) -> None:
    for node in nodes:
        scene.power_off(node)
    scene.run(4 * GRANT_MS)


def _boot_removed_nodes(scene: MembershipScenario, nodes: tuple[NodeId, ...]) -> None:
    """Boot the removed nodes, which vote for the owner, and then cut the owner off from the remaining
    nodes.
    """
    for node in nodes:
        scene.boot(node)
    scene.run(GRANT_MS)
    scene.network.partition(OWNER, CANDIDATE)
    scene.network.partition(OWNER, VOTER)
    scene.run(10 * GRANT_MS)


SCHEDULES: dict[str, Schedule] = {
    "outdated_node_writes_arbiter": replaced_host_returns,
    "removed_host_not_recorded": removed_host_returns,
    "new_voter_does_not_wait_for_arbiter": arbiter_misses_replacement,
    "new_voter_skips_rejoin": owner_misses_replacement,
    "many_voters_change_at_once": two_voters_removed_at_once,
    "membership_changes_overlap": owner_misses_two_removals,
    "change_ignores_promise_to_old_host": departing_host_wins_unnoticed,
    "replacement_inherits_no_promise": voter_of_departing_host_loses_disk,
    "no_delay_between_membership_changes": two_changes_while_owner_stops,
    "owner_may_be_removed": owner_is_replaced,
    "arbiter_replaced_in_one_step": arbiter_is_swapped,
    "one_of_two_arbiters_suffices": second_arbiter_is_added,
}
