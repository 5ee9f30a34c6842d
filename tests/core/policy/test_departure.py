"""Tests that agents and hosts may stop in any order without a reset or a forced stop."""

from dataclasses import replace
from itertools import permutations

import pytest

from agent.config.tables import PRESETS
from agent.core.enums import REMOVALS, Action, OnAuthorityLost, Outcome, Quorum
from agent.core.events import AddressChecked, ReplicasChanged
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import BringInService, Maintain, Maintenance, TakeOutOfService
from agent.core.model import Cluster, Hierarchy
from tests.core.reference import GROUPWARE, A, B, C, chain
from tests.core.reference import cluster as reference_cluster
from tests.simulated.script import FAILS, ScriptedResult
from tests.simulated.world import World
from tests.simulation.directed import (
    CANDIDATE,
    CLUSTER,
    DELIVERY_MS,
    GRANT_MS,
    INTERVAL_MS,
    OWNER,
    SERVICE,
    VOTER,
    WITH_ARBITER,
    Scenario,
)
from tests.simulation.directed_departure import (
    pin_reaches_no_voter,
    resource_fails_while_pinned,
    standbys_stop_together,
    stop_agents,
)

(RESOURCE,) = CLUSTER.hierarchies[0].resources
SLOW_STOP = ScriptedResult(takes_ms=GRANT_MS * 3 // 2)  # This is longer than a lease.
ORDERS = [(cluster, order) for cluster in (CLUSTER, WITH_ARBITER) for order in permutations(cluster.nodes)]


def changes_since(scene: Scenario, since: int) -> list[tuple[NodeId, Action]]:
    """Return the actions other than checks, and assert that no host has been reset."""
    assert not [name for name in scene.counts if name.startswith("resets")]
    actions = [(node, start.action) for at, node, start in scene.actions if at >= since]
    return [entry for entry in actions if entry[1] is not Action.CHECK]


def is_pinned(scene: Scenario) -> bool:
    return scene.node(OWNER).context.was_left_running(SERVICE)


@pytest.mark.parametrize("offset_ms", [0, 2])
@pytest.mark.parametrize(("cluster", "order"), ORDERS)
def test_agents_restart_in_any_order_without_touching_service(
    cluster: Cluster, order: tuple[NodeId, ...], offset_ms: int
) -> None:
    scene = Scenario(cluster=cluster, guarded=offset_ms != 2)
    since = scene.now
    for node in order:
        scene.stop(node)
        scene.run(offset_ms)
    scene.run(2 * GRANT_MS)
    assert scene.counts["goodbyes"] == len(order)
    for node in order:
        scene.start(node)
        scene.run(2 * GRANT_MS)
    scene.run(2 * GRANT_MS)
    assert changes_since(scene, since) == []
    assert scene.holders(SERVICE) == [OWNER]
    assert not is_pinned(scene)


@pytest.mark.parametrize("offset_ms", [0, 2 * GRANT_MS])
@pytest.mark.parametrize(("cluster", "order"), ORDERS)
def test_hosts_reboot_in_any_order_with_graceful_stop(
    cluster: Cluster, order: tuple[NodeId, ...], offset_ms: int
) -> None:
    scene = Scenario(cluster=cluster)
    scene.script.always(OWNER, RESOURCE.tag, Action.REMOVE, SLOW_STOP)
    since = scene.now
    for node in order:
        scene.depart(node)
        scene.stop(node)
        scene.run(offset_ms)
    scene.run(2 * GRANT_MS)
    assert scene.counts["goodbyes"] == len(order)
    assert scene.occupied(SERVICE) == []
    assert [action for node, action in changes_since(scene, since) if node == OWNER] == [Action.REMOVE]
    for node in order:
        scene.power_off(node)
        scene.boot(node)
    assert scene.run_until(lambda: scene.in_service(SERVICE), 10 * GRANT_MS)


@pytest.mark.parametrize("preset", PRESETS)
@pytest.mark.parametrize("nodes", [(A, B), (A, B, C)], ids=["arbiter", "three nodes"])
def test_standbys_restart_together_at_every_preset(preset: str, nodes: tuple[NodeId, ...]) -> None:
    settings = reference_cluster(
        nodes=nodes, quorum=Quorum.MAJORITY, arbiter=len(nodes) == 2, heartbeat=PRESETS[preset]
    )
    world = World(settings)
    world.start()
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], 20 * world.grant_ms)
    world.run(world.grant_ms)
    since = world.now
    for node in nodes[1:]:
        world.stop(node)
    world.run(4 * world.grant_ms)
    assert world.counts["goodbyes"] == len(nodes) - 1
    world.start()
    world.run(4 * world.grant_ms)
    assert world.holders(GROUPWARE) == world.in_service(GROUPWARE) == [A]
    assert {start.action for at, _, start in world.actions if at > since} <= {Action.CHECK, Action.REASSERT}


def test_standby_hosts_stay_until_owner_has_released_and_restart_without_it() -> None:
    scene = Scenario()
    scene.script.always(OWNER, RESOURCE.tag, Action.REMOVE, SLOW_STOP)
    scene.depart(OWNER)
    for node in (CANDIDATE, VOTER):
        scene.depart(node)
        scene.stop(node)
    scene.run(GRANT_MS * 5 // 4)
    assert scene.counts["goodbyes"] == 0
    scene.run(GRANT_MS)
    assert scene.holders(SERVICE) == scene.occupied(SERVICE) == []
    for node in CLUSTER.nodes:
        scene.power_off(node)
    scene.boot(CANDIDATE)
    scene.boot(VOTER)
    assert scene.run_until(lambda: scene.in_service(SERVICE) == [CANDIDATE], 10 * GRANT_MS)


@pytest.mark.parametrize("cluster", [CLUSTER, WITH_ARBITER])
def test_spare_voter_exits_at_once_without_pin(cluster: Cluster) -> None:
    scene = Scenario(cluster=cluster)
    register = scene.node(OWNER).context.authority.register(SERVICE)
    scene.stop(CANDIDATE)
    scene.run(GRANT_MS // 4)
    assert scene.counts["goodbyes"] == 1
    assert scene.node(OWNER).context.authority.register(SERVICE) == register


def test_failover_works_again_after_voters_return() -> None:
    scene = standbys_stop_together()
    scene.start()
    scene.run(4 * GRANT_MS)
    scene.power_off(OWNER)
    assert scene.run_until(lambda: scene.in_service(SERVICE) == [CANDIDATE], 4 * GRANT_MS)


def test_returning_voters_do_not_take_pinned_hierarchy_from_unreachable_owner() -> None:
    scene = standbys_stop_together()
    for node in (CANDIDATE, VOTER):
        scene.network.partition(OWNER, node)
    scene.start()
    scene.run(10 * GRANT_MS)
    assert scene.occupied(SERVICE) == [OWNER]


def test_pinned_hierarchy_survives_crash_of_owner_agent() -> None:
    scene = standbys_stop_together()
    scene.crash(OWNER)
    scene.start(OWNER)
    scene.run(4 * GRANT_MS)
    assert scene.in_service(SERVICE) == [OWNER]


def test_kits_may_act_without_lease_only_if_pin_is_committed() -> None:
    def may_act(scene: Scenario) -> bool:
        at = scene.machines[OWNER].clock(scene.now)
        return scene.node(OWNER).context.may_act_until(SERVICE, at) > at

    assert may_act(standbys_stop_together())
    orderly = replace(CLUSTER, on_authority_lost=OnAuthorityLost.STOP, stop_within_ms=GRANT_MS)
    assert not may_act(pin_reaches_no_voter(Scenario(cluster=orderly)))


def test_failure_while_pinned_is_reported_and_recovered_once_voter_returns() -> None:
    scene = resource_fails_while_pinned()
    assert scene.node(OWNER).state.hierarchies[SERVICE].resources[RESOURCE.tag].failed_why
    scene.start(VOTER)
    assert scene.run_until(lambda: scene.in_service(SERVICE) == [OWNER], 4 * GRANT_MS)


def test_uncommitted_pin_still_allows_orderly_stop_after_loss_of_authority() -> None:
    orderly = replace(CLUSTER, on_authority_lost=OnAuthorityLost.STOP, stop_within_ms=GRANT_MS)
    scene = Scenario(cluster=orderly)
    since = scene.now
    assert (OWNER, Action.REMOVE) in changes_since(pin_reaches_no_voter(scene), since)


def test_voter_that_is_not_dismissed_exits_after_timeout() -> None:
    scene = Scenario()
    scene.network.cut_one_way(VOTER, OWNER)
    stop_agents(scene, VOTER)
    assert scene.counts["goodbyes"] == 1


def test_mirrored_hierarchy_stops_before_last_replica_and_vote_shut_down() -> None:
    scene = stop_agents(mirrored(OWNER, CANDIDATE), VOTER)
    since = scene.now
    scene.depart(CANDIDATE)
    stop_agents(scene, CANDIDATE)
    assert scene.occupied(SERVICE) == []
    scene.power_off(CANDIDATE)
    scene.run(4 * GRANT_MS)
    assert changes_since(scene, since) == [(OWNER, Action.REMOVE)]
    scene.boot(CANDIDATE)
    assert scene.run_until(lambda: scene.in_service(SERVICE) == [OWNER], 10 * GRANT_MS)


@pytest.mark.parametrize("is_held", [True, False])
def test_stopping_agent_completes_graceful_stop_and_its_release(is_held: bool) -> None:
    scene = Scenario()
    scene.script.always(OWNER, RESOURCE.tag, Action.REMOVE, SLOW_STOP)
    since, move = scene.now, BringInService(hierarchy=SERVICE, node=CANDIDATE)
    scene.command(OWNER, TakeOutOfService(hierarchy=SERVICE) if is_held else move)
    scene.run(DELIVERY_MS)
    stop_agents(scene, OWNER).run(2 * GRANT_MS)
    assert scene.in_service(SERVICE) == ([] if is_held else [CANDIDATE])
    scene.start(OWNER)
    scene.run(4 * GRANT_MS)
    assert [action for node, action in changes_since(scene, since) if node == OWNER] == [Action.REMOVE]


def test_cancelled_remove_is_repeated_and_not_forced() -> None:
    scene = Scenario()
    scene.script.always(OWNER, RESOURCE.tag, Action.REMOVE, ScriptedResult(Outcome.CANCELLED, takes_ms=1_000))
    since = scene.now
    scene.command(OWNER, TakeOutOfService(hierarchy=SERVICE))
    scene.run(1_500)
    assert changes_since(scene, since) == [(OWNER, Action.REMOVE)] * 2


def test_clone_of_owner_releases_nothing_when_its_host_shuts_down() -> None:
    scene = Scenario(cluster=WITH_ARBITER)
    scene.crash(OWNER)
    scene.stop_by_hand(OWNER, RESOURCE.tag)
    scene.start(OWNER)
    clone, since = scene.machines[OWNER], scene.now
    assert clone.agent is not None
    scene.step(clone, clone.agent, AddressChecked(clone.clock(scene.now), own=False))
    scene.depart(OWNER)
    scene.run(GRANT_MS // 2)
    assert scene.holders(SERVICE) == [OWNER]
    assert (CANDIDATE, Action.RESTORE) not in changes_since(scene, since)


@pytest.mark.parametrize("offset_ms", range(4, 11))
def test_voter_that_stops_during_election_waits_for_its_candidate(offset_ms: int) -> None:
    scene = stop_agents(Scenario(), VOTER)
    scene.command(OWNER, BringInService(hierarchy=SERVICE, node=CANDIDATE))
    while scene.node(OWNER).context.authority.register(SERVICE).owner == OWNER:
        scene.run(1)
    scene.run(offset_ms)
    stop_agents(scene, OWNER).run(2 * GRANT_MS)
    assert changes_since(scene, scene.now) == []
    scene.start()
    assert scene.run_until(lambda: scene.in_service(SERVICE), 10 * GRANT_MS)


def mirrored(*in_sync: NodeId) -> Scenario:
    """Return a healthy cluster whose resource is replicated, with `in_sync` as the in-sync set."""
    spec = replace(CLUSTER.hierarchies[0], resources=(replace(RESOURCE, replicated=True),))
    scene = Scenario()
    scene.reload(replace(CLUSTER, hierarchies=(spec,)))
    owner = scene.machines[OWNER]
    assert owner.agent is not None
    scene.step(owner, owner.agent, ReplicasChanged(owner.clock(scene.now), SERVICE, RESOURCE.tag, in_sync))
    scene.run(2 * DELIVERY_MS)
    assert scene.node(CANDIDATE).context.authority.register(SERVICE).in_sync == in_sync
    return scene


def test_owner_without_in_sync_replica_of_its_own_removes_pin_when_voters_return() -> None:
    scene = stop_agents(mirrored(CANDIDATE), CANDIDATE, VOTER)
    scene.run(2 * GRANT_MS)
    scene.start()
    assert scene.run_until(lambda: not is_pinned(scene), 4 * GRANT_MS)
    scene.run(GRANT_MS)
    scene.power_off(OWNER)
    assert scene.run_until(lambda: scene.in_service(SERVICE) == [CANDIDATE], 4 * GRANT_MS)


def test_hierarchy_in_maintenance_is_not_stopped_for_departing_replica() -> None:
    scene = mirrored(OWNER, CANDIDATE)
    scene.command(OWNER, Maintain(word=Maintenance(hierarchy=SERVICE, until_ms=scene.now + 100 * GRANT_MS)))
    since = stop_agents(scene, VOTER).now
    scene.depart(CANDIDATE)
    stop_agents(scene, CANDIDATE).run(2 * GRANT_MS)
    assert changes_since(scene, since) == []


def test_resource_left_to_operator_does_not_reset_owner_when_voters_restart() -> None:
    healthy = Hierarchy(name=HierarchyId("h1"), resources=chain(Tag("h1-low")), nodes=(OWNER,))
    scene = Scenario(cluster=replace(CLUSTER, hierarchies=(*CLUSTER.hierarchies, healthy)))
    broken = replace(RESOURCE, tag=Tag("never-worked"), depends_on=(RESOURCE.tag,))
    for action in (Action.RESTORE, *REMOVALS):
        scene.script.always(OWNER, broken.tag, action, FAILS)
    spec = replace(CLUSTER.hierarchies[0], resources=(RESOURCE, broken))
    scene.reload(replace(CLUSTER, hierarchies=(spec, healthy)))
    scene.run(INTERVAL_MS)
    scene.command(OWNER, TakeOutOfService(hierarchy=SERVICE))
    scene.run(GRANT_MS)
    assert scene.node(OWNER).state.hierarchies[SERVICE].stuck
    since = scene.now
    stop_agents(scene, CANDIDATE, VOTER).run(2 * GRANT_MS)
    scene.start()
    scene.run(4 * GRANT_MS)
    assert set(changes_since(scene, since)) == {
        (OWNER, action) for action in REMOVALS
    }  # The stop is retried.
    assert scene.holders(SERVICE) == scene.in_service(healthy.name) == [OWNER]
    assert not is_pinned(scene)
