"""Tests of loading a new configuration into the core while hierarchies are in service."""

from dataclasses import replace

import pytest

from agent.core.effects import CancelAction
from agent.core.enums import Action, Phase, Quorum
from agent.core.ids import HierarchyId, Tag
from agent.core.model import Cluster, Hierarchy, Limits, Resource
from tests.core.queries import ineligibility
from tests.core.reference import (
    CHAIN,
    CYDE,
    FS,
    GROUPWARE,
    IP,
    ROUTE,
    A,
    B,
    bring_in_service,
    chain,
    cluster,
    groupware,
    running,
    take_out_of_service,
    with_resource,
)
from tests.simulated.script import FAILS, ScriptedResult

pytestmark = pytest.mark.slow

MAIL = Tag("mail")
OTHER = Hierarchy(
    name=HierarchyId("other"), nodes=(A, B), resources=(Resource(tag=Tag("o1"), kit="generic"),)
)


def with_added_resource() -> Cluster:
    return cluster(groupware(resources=chain(*CHAIN, MAIL)))


def test_added_resource_is_probed_then_restored_on_owner() -> None:
    world = running()
    seen = len(world.actions)
    world.reload(with_added_resource())
    world.run(1_000)
    done = [start.action for _, node, start in world.actions[seen:] if (node, start.tag) == (A, MAIL)]
    assert done == [Action.CHECK, Action.RESTORE]
    assert world.in_service(GROUPWARE) == [A]


def test_standby_stays_eligible_after_resource_is_added() -> None:
    world = running()
    world.reload(with_added_resource())
    world.run(1_000)
    assert ineligibility(world, B) == ""
    world.command(A, bring_in_service(B))
    world.run(2_000)
    assert world.in_service(GROUPWARE) == [B]


def test_deleted_resource_keeps_running_unmonitored() -> None:
    world = running()
    world.reload(cluster(groupware(resources=chain(*CHAIN[:-1]))))
    seen = len(world.actions)
    world.run(60_000)
    assert IP in world.machines[A].working
    assert IP not in {start.tag for _, _, start in world.actions[seen:]}


def test_deleting_failed_resource_clears_its_failure() -> None:
    world = running()
    world.power_off(B)
    world.script.always(A, IP, Action.RECOVER, FAILS)
    world.break_resource(A, IP)
    world.run(20_000)  # There is no failover target.
    world.reload(cluster(groupware(resources=chain(*CHAIN[:-1]))))
    world.run(60_000)
    assert world.in_service(GROUPWARE) == [A]
    assert world.node(A).context.machines[GROUPWARE].phase is Phase.RUNNING


def test_deleting_resource_cancels_its_running_action() -> None:
    world = running()
    world.script.once(A, IP, Action.RECOVER, ScriptedResult(takes_ms=60_000))
    world.break_resource(A, IP)
    assert world.run_until(
        lambda: Action.RECOVER in {s.action for _, _, s in world.actions}, within_ms=15_000
    )
    world.reload(cluster(groupware(resources=chain(*CHAIN[:-1]))))
    agent = world.machines[A].agent
    assert agent is not None
    assert any(isinstance(each, CancelAction) for each in agent.history[-1][1])


def test_added_hierarchy_starts_only_on_preferred_node() -> None:
    world = running()
    world.reload(cluster(groupware(), OTHER))
    world.run(3_000)
    assert world.in_service(OTHER.name) == [A]
    assert world.in_service(GROUPWARE) == [A]


def test_node_reloading_late_learns_owner_of_added_hierarchy() -> None:
    world = running()
    world.reload(cluster(groupware(), OTHER), B)
    world.run(40_000)
    assert world.in_service(OTHER.name) == [B]  # db-01 does not know the new hierarchy yet.
    world.reload(cluster(groupware(), OTHER), A)
    world.run(40_000)  # The checkers verify that it never runs on both nodes.
    assert world.in_service(OTHER.name) == [B]


def test_staggered_reload_starts_added_hierarchy_on_preferred_node() -> None:
    for gap_ms in (1, 5, 12, 100, 3_000):
        world = running()
        world.reload(cluster(groupware(), OTHER), B)
        world.run(gap_ms)
        world.reload(cluster(groupware(), OTHER), A)
        world.run(40_000)
        assert world.in_service(OTHER.name) == [A]


def test_deleted_hierarchy_keeps_running_unmonitored() -> None:
    world = running(groupware(), OTHER)
    world.reload(cluster(groupware()))
    seen = len(world.actions)
    world.run(30_000)
    assert OTHER.resources[0].tag in world.machines[A].working
    assert {start.hierarchy for _, _, start in world.actions[seen:]} == {GROUPWARE}


def test_readded_hierarchy_is_found_running() -> None:
    world = running(groupware(), OTHER)
    world.reload(cluster(groupware()))
    world.run(5_000)
    world.reload(cluster(groupware(), OTHER))
    world.run(40_000)
    assert world.in_service(OTHER.name) == [A]


@pytest.mark.parametrize("quorum", Quorum)
def test_readded_hierarchy_keeps_its_register_and_hold(quorum: Quorum) -> None:
    """Otherwise it would start automatically on the node in the arbiter's record, possibly on a stale
    replica.
    """
    world = running(groupware(), OTHER, quorum=quorum, arbiter=quorum is Quorum.MAJORITY)
    world.command(A, bring_in_service(B))
    world.run(5_000)
    world.command(B, take_out_of_service())
    world.run(5_000)
    before = [world.node(node).context.authority.register(GROUPWARE) for node in (A, B)]
    world.reload(cluster(OTHER, quorum=quorum, arbiter=quorum is Quorum.MAJORITY))
    world.run(1_000)
    world.crash(A)  # The register must be on disk to survive this restart.
    world.run(1_000)
    world.start(A)
    world.run(5_000)
    world.reload(cluster(groupware(), OTHER, quorum=quorum, arbiter=quorum is Quorum.MAJORITY))
    world.run(60_000)
    assert world.occupied(GROUPWARE) == []
    assert [world.node(node).context.authority.register(GROUPWARE) for node in (A, B)] == before
    world.command(A, bring_in_service())
    world.run(10_000)
    assert world.in_service(GROUPWARE)


def test_deleting_hierarchy_clears_its_failures() -> None:
    world = running(groupware(), replace(OTHER, failure_timeout_ms=1_000))
    world.script.always(A, OTHER.resources[0].tag, Action.RECOVER, FAILS)
    world.break_resource(A, OTHER.resources[0].tag)
    world.run(12_000)
    world.reload(cluster(groupware()))
    world.run(5_000)
    assert world.node(A).state.failures == []


def test_changed_timeout_applies_to_next_action() -> None:
    world = running()
    world.reload(cluster(with_resource(groupware(), CYDE, limits=Limits(check_ms=1_234))))
    seen = len(world.actions)
    world.run(15_000)
    limits = {start.limit_ms for _, _, start in world.actions[seen:] if start.tag == CYDE}
    assert limits == {1_234}


def test_changed_check_interval_applies_after_next_check() -> None:
    world = running()
    world.reload(cluster(with_resource(groupware(), CYDE, check_interval_ms=1_000)))
    world.run(11_000)
    seen = len(world.actions)
    world.run(10_000)
    assert len([start for _, _, start in world.actions[seen:] if start.tag == CYDE]) >= 9


def test_changed_dependencies_determine_order_of_next_switchover() -> None:
    world = running()
    world.reload(cluster(groupware(resources=chain(FS, CYDE, ROUTE, CHAIN[2], IP))))
    seen = len(world.actions)
    world.command(A, bring_in_service(B))
    world.run(2_000)
    restored = [start.tag for _, _, start in world.actions[seen:] if start.action is Action.RESTORE]
    assert restored == [FS, CYDE, ROUTE, CHAIN[2], IP]


def test_resource_being_restored_counts_as_active() -> None:
    world = running()
    world.command(A, take_out_of_service())
    world.run(2_000)
    world.script.always(A, IP, Action.RESTORE, ScriptedResult(takes_ms=5_000))
    world.command(A, bring_in_service(A))
    world.run(2_000)
    assert IP not in world.machines[A].working
    assert world.node(A).context.resource_is_active(IP)
