"""Tests that the expiring maintenance of a hierarchy starts nothing, and ends if the hierarchy is well."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from agent.core.effects import Severity
from agent.core.enums import Action, Quorum
from agent.core.events import ClockRead
from agent.core.ids import NodeId
from agent.core.messages import AskKit
from agent.core.policy.planned import maintenance
from agent.core.policy.planned.maintenance_renewal import MAX_RENEWAL_MS
from agent.core.protocol_version import RENEWAL_VERSION
from tests.core.policy.test_maintenance import LONG_MS, maintain
from tests.core.queries import start_times
from tests.core.reference import (
    CYDE,
    GROUPWARE,
    IP,
    A,
    B,
    C,
    bring_in_service,
    cluster,
    groupware,
    running,
    take_out_of_service,
    with_resource,
)
from tests.simulated.script import HANGS, UNANSWERED, ScriptedResult
from tests.simulated.world import World

HOUR_MS = 3_600_000
ON_THREE = groupware(nodes=(A, B, C))


def three_nodes() -> World:
    return running(ON_THREE, nodes=(A, B, C), quorum=Quorum.MAJORITY)


def count_starts(world: World) -> int:
    actions = (Action.RESTORE, Action.RECOVER)
    return sum(len(start_times(world, action, node)) for action in actions for node in world.machines)


def count_pages(world: World) -> int:
    alarms = [notice for _, _, notice in world.notices if notice.severity is Severity.ALARM]
    return sum((notice.phrase or {}).get("id") == "maintenance-renewed" for notice in alarms)


def list_maintained(world: World) -> list[NodeId]:
    live = [name for name, machine in world.machines.items() if machine.agent is not None]
    return [name for name in live if maintenance.hierarchy_record(world.node(name).state, GROUPWARE)]


def stop_by_hand(world: World) -> None:
    world.stop_by_hand(A, CYDE)


def stop_with_kage(world: World) -> None:
    world.command(A, AskKit(hierarchy=GROUPWARE, tag=IP, node=A, verb="stop"))


def stop_for_maintenance(world: World) -> None:
    maintain(world, stops=True)


def make_check_unknown(world: World) -> None:
    world.script.always(A, CYDE, Action.CHECK, UNANSWERED)


def make_check_hang(world: World) -> None:
    world.script.always(A, CYDE, Action.CHECK, HANGS)


def lose_owner(world: World) -> None:
    world.power_off(A)


def stop_owner_agent(world: World) -> None:
    world.stop(A)


def reboot_owner(world: World) -> None:
    world.shut_down(A)
    world.run(10_000)
    world.boot(A)


def restart_agent_beside_stopped_resource(world: World) -> None:
    stop_by_hand(world)
    world.run(LONG_MS - 8_000)
    world.stop(A)
    world.run(10_000)
    world.start(A)


@pytest.mark.parametrize(
    "interrupt",
    [
        stop_by_hand,
        stop_with_kage,
        stop_for_maintenance,
        make_check_unknown,
        make_check_hang,
        lose_owner,
        stop_owner_agent,
        reboot_owner,
        restart_agent_beside_stopped_resource,
    ],
)
def test_maintenance_is_renewed_with_one_alarm(interrupt: Callable[[World], None]) -> None:
    world = three_nodes()
    starts = count_starts(world)
    maintain(world, C)
    interrupt(world)
    world.run(5 * LONG_MS)
    assert (count_starts(world), count_pages(world)) == (starts, 1)
    assert {B, C} <= set(list_maintained(world))
    maintain(world, B, lasts_ms=0)
    assert list_maintained(world) == []
    world.verify()


def test_alarm_is_not_repeated_by_next_deciding_node() -> None:
    world = three_nodes()
    maintain(world)
    stop_by_hand(world)
    world.run(2 * LONG_MS)
    lose_owner(world)
    world.run(3 * LONG_MS)
    assert (list_maintained(world), count_pages(world)) == ([B, C], 1)


def test_stop_after_last_periodic_check_renews_maintenance() -> None:
    world = running(with_resource(groupware(), CYDE, check_interval_ms=HOUR_MS))
    maintain(world)
    world.run(LONG_MS - 1_100)
    stop_by_hand(world)
    world.run(LONG_MS)
    assert (start_times(world, Action.RECOVER), count_pages(world)) == ([], 1)


def test_start_after_last_periodic_check_lets_maintenance_expire() -> None:
    world = running(with_resource(groupware(), CYDE, check_interval_ms=HOUR_MS))
    stop_by_hand(world)
    maintain(world)
    world.machines[A].working.add(CYDE)
    world.run(LONG_MS)
    assert (list_maintained(world), count_pages(world)) == ([], 0)


def test_renewed_maintenance_expires_once_resource_runs_again() -> None:
    world = running()
    maintain(world, lasts_ms=2 * MAX_RENEWAL_MS)
    stop_by_hand(world)
    world.run(2 * MAX_RENEWAL_MS)
    world.machines[A].working.add(CYDE)
    assert list_maintained(world) == [A, B]
    world.run(MAX_RENEWAL_MS)
    assert (list_maintained(world), start_times(world, Action.RECOVER)) == ([], [])


def test_agent_restart_at_expiry_of_healthy_hierarchy_raises_no_alarm() -> None:
    world = three_nodes()
    maintain(world)
    world.run(LONG_MS - 8_000)
    world.stop(A)
    world.run(10_000)
    world.start(A)
    world.run(LONG_MS)
    assert (list_maintained(world), count_pages(world)) == ([], 0)


@pytest.mark.parametrize("stops", [False, True])
def test_maintenance_of_hierarchy_held_out_of_service_expires_without_alarm(stops: bool) -> None:
    world = three_nodes()
    world.command(A, take_out_of_service())
    world.run(5_000)
    maintain(world, stops=stops)
    world.run(LONG_MS)
    assert (list_maintained(world), count_pages(world), world.occupied(GROUPWARE)) == ([], 0, [])


@pytest.mark.parametrize(("optional", "is_renewed"), [(IP, False), (CYDE, True)])
def test_resource_without_failover_counts_only_as_dependency(optional, is_renewed: bool) -> None:
    world = running(with_resource(groupware(), optional, failover=False))
    maintain(world)
    world.stop_by_hand(A, optional)
    world.run(2 * LONG_MS)
    assert bool(list_maintained(world)) is is_renewed


def test_maintenance_of_node_expires_beside_failed_resource() -> None:
    world = running()
    maintain(world)
    maintain(world, node=A)
    stop_by_hand(world)
    world.run(LONG_MS)
    assert [record.hierarchy for record in world.node(A).state.maintenance if record.until_ms] == [GROUPWARE]


def test_maintenance_of_pool_instance_expires_although_it_has_failed() -> None:
    world = World(cluster(replace(groupware(nodes=(A,)), on_demand=True), nodes=(A,)))
    world.start()
    world.run(5_000)
    world.command(A, bring_in_service(A))
    world.run(5_000)
    maintain(world)
    stop_by_hand(world)
    world.run(LONG_MS + 5_000)
    assert start_times(world, Action.RECOVER)


@pytest.mark.parametrize("skew_ms", [-HOUR_MS, HOUR_MS], ids=["slow", "fast"])
def test_renewal_by_node_with_wrong_clock_lasts_on_every_node(skew_ms: int) -> None:
    world = running()
    owner = world.machines[A]
    world.step(owner, owner.agent, ClockRead(owner.clock(world.now), world.now + skew_ms))
    maintain(world, B)
    stop_by_hand(world)
    world.run(LONG_MS)
    world.machines[A].working.add(CYDE)
    world.run(LONG_MS - 10_000)
    assert list_maintained(world) == [A, B]
    world.run(10_000)
    assert list_maintained(world) == []


@pytest.mark.parametrize("ends_by_command", [True, False])
def test_renewals_of_isolated_node_do_not_revive_ended_maintenance(ends_by_command: bool) -> None:
    world = three_nodes()
    maintain(world, C)
    for peer in (A, B):
        world.network.partition(C, peer)
    if ends_by_command:
        maintain(world, lasts_ms=0)
    world.run(3 * LONG_MS)
    assert list_maintained(world) == [C]
    world.network.heal()
    world.run(2_000)
    assert list_maintained(world) == []


def with_standby_that_only_has_a_timer() -> World:
    """Return a cluster whose standby ends maintenance by its timer, like a node that lacks the hierarchy."""
    world = World(cluster())
    world.machines[B].protocol_version = RENEWAL_VERSION - 1
    world.start()
    world.run(5_000)
    return world


@pytest.mark.parametrize("interrupt", [stop_by_hand, stop_for_maintenance])
def test_peer_gets_each_renewal_before_its_timer_expires(interrupt) -> None:
    world = with_standby_that_only_has_a_timer()
    starts = count_starts(world)
    maintain(world, B)
    interrupt(world)
    assert not world.run_until(lambda: list_maintained(world) != [A, B], within_ms=4 * LONG_MS)
    assert (count_starts(world), count_pages(world)) == (starts, 1)


def test_owner_finishes_its_check_although_the_timer_of_a_peer_has_ended_maintenance() -> None:
    world = with_standby_that_only_has_a_timer()
    maintain(world, B)
    world.run(LONG_MS - 1_100)
    world.script.always(A, CYDE, Action.CHECK, ScriptedResult(takes_ms=3_000))
    stop_by_hand(world)
    world.run(20_000)
    assert (list_maintained(world), start_times(world, Action.RECOVER)) == ([A, B], [])
