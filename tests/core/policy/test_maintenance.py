"""Tests of maintenance, which suspends the automatic actions for a hierarchy or a node until it ends."""

from dataclasses import replace
from typing import Any

import pytest

from agent.core.effects import Kind, Severity
from agent.core.enums import GROWTH_REASON, Action, Quorum, ResourceState, Switchback
from agent.core.events import ClockRead
from agent.core.ids import FOREVER, HierarchyId, Instant
from agent.core.messages import BringInService, Maintain, Maintenance
from agent.core.policy.ownership.explanation import explain
from agent.core.text.phrases import message
from tests.core.queries import notices_of_kind, resource_state, start_times
from tests.core.reference import (
    CYDE,
    GROUPWARE,
    A,
    B,
    C,
    bring_in_service,
    cluster,
    groupware,
    running,
    take_out_of_service,
)
from tests.simulated.world import World

LONG_MS = 60_000


def maintain(world: World, at: Any = A, *, lasts_ms: int = LONG_MS, **options: Any) -> bool:
    """Start maintenance for the given `node`, or otherwise for the reference hierarchy. Return whether it was
    accepted.

    `lasts_ms=0` ends the maintenance instead.
    """
    until_ms = world.now + lasts_ms if lasts_ms else 0
    about = options if "node" in options else {"hierarchy": GROUPWARE, **options}
    request = world.command(at, Maintain(word=Maintenance(since_ms=world.now, until_ms=until_ms, **about)))
    world.run(1_000)
    return world.answers[request].accepted


def test_alarm_does_not_advise_a_start_while_protect_adds_a_directory() -> None:
    world = running()
    assert maintain(world, why=GROWTH_REASON)
    world.power_off(A)
    world.run(20_000)
    (alarm,) = notices_of_kind(world, Kind.MAINTENANCE, B)
    assert alarm.phrase == message("about", what=message("node-lost", node=A), why=GROWTH_REASON)


def test_failover_from_lost_owner_waits_until_maintenance_ends() -> None:
    world = running()
    assert maintain(world, lasts_ms=30_000, why="new disks")
    world.power_off(A)
    world.run(20_000)
    assert world.in_service(GROUPWARE) == []
    alarms = [each for each in notices_of_kind(world, Kind.MAINTENANCE, B) if each.severity is Severity.ALARM]
    state = message("node-lost", node=A)
    assert [each.phrase for each in alarms] == [
        message("left-in-maintenance", state=state, hierarchy=GROUPWARE)
    ]
    maintain(world, B, lasts_ms=0)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=11_000)


def test_standby_can_end_maintenance_while_owner_is_lost() -> None:
    world = running()
    maintain(world)
    world.power_off(A)
    world.run(10_000)
    maintain(world, B, lasts_ms=0)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=3_000)


def test_failure_in_maintenance_is_reported_and_recovered_afterwards() -> None:
    world = running()
    maintain(world)
    world.break_resource(A, CYDE)
    world.run(30_000)
    assert resource_state(world, A, CYDE) is ResourceState.OSF
    assert start_times(world, Action.RECOVER) == []
    assert len(notices_of_kind(world, Kind.RESOURCE_FAILED)) == 1
    owns, failed, left = explain(world.node(A).context, GROUPWARE, Instant(world.now)).text.split("; ")
    assert (owns, left) == (
        "db-01 owns groupware",
        "the hierarchy is in maintenance, so no recovery or failover takes place",
    )
    assert failed.startswith(f"{CYDE} failed: ")
    maintain(world, lasts_ms=0)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=60_000)
    assert len(start_times(world, Action.RECOVER)) == 1


def test_resource_restarted_by_hand_in_maintenance_is_not_recovered() -> None:
    world = running()
    maintain(world)
    world.break_resource(A, CYDE)
    world.run(30_000)
    world.machines[A].working.add(CYDE)
    world.run(60_000)
    assert resource_state(world, A, CYDE) is ResourceState.ISP
    assert start_times(world, Action.RECOVER) == []


def test_agent_started_in_maintenance_restores_nothing() -> None:
    world = running()
    maintain(world)
    world.break_resource(A, CYDE)
    world.crash(A)
    world.run(500)
    world.start(A)
    begun = len(start_times(world, Action.RESTORE))
    world.run(30_000)
    assert resource_state(world, A, CYDE) is ResourceState.OSF
    assert len(start_times(world, Action.RESTORE)) == begun
    maintain(world, lasts_ms=0)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=60_000)


def test_maintenance_survives_reboot_of_all_nodes() -> None:
    world = running()
    maintain(world)
    for node in (A, B):
        world.power_off(node)
    for node in (A, B):
        world.boot(node)
    world.run(20_000)
    assert world.in_service(GROUPWARE) == []
    maintain(world, lasts_ms=0)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=60_000)


def test_returning_node_learns_of_maintenance_from_arbiter() -> None:
    world = running(quorum=Quorum.MAJORITY, arbiter=True)
    (owner,) = world.in_service(GROUPWARE)
    other = B if owner == A else A
    world.power_off(other)
    world.run(10_000)
    maintain(world, owner)
    world.run(40_000)
    world.power_off(owner)
    world.boot(other)
    world.run(15_000)
    assert world.in_service(GROUPWARE) == []
    maintain(world, other, lasts_ms=0)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [other], within_ms=60_000)


def test_switchover_command_works_in_maintenance() -> None:
    world = running()
    maintain(world)
    world.command(A, bring_in_service(B))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=3_000)


def test_host_shutdown_in_maintenance_causes_no_switchover() -> None:
    world = running()
    maintain(world, lasts_ms=30_000)
    world.shut_down(A)
    world.run(10_000)
    assert world.in_service(GROUPWARE) == []
    maintain(world, B, lasts_ms=0)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=25_000)


def test_stopping_maintenance_keeps_hierarchy_down_until_it_ends() -> None:
    world = running()
    maintain(world, B, lasts_ms=20_000, stops=True)
    world.run(10_000)
    assert world.occupied(GROUPWARE) == []
    request = world.command(B, bring_in_service())
    world.run(1_000)
    assert not world.answers[request].accepted
    assert "kage maintenance off groupware" in world.answers[request].text
    maintain(world, A, lasts_ms=0)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=12_000)


def test_only_one_node_campaigns_when_maintenance_ends() -> None:
    world = running(nodes=(A, B, C))
    maintain(world, stops=True)
    world.power_off(A)
    world.run(20_000)
    maintain(world, C, lasts_ms=0)
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [B]
    assert len(notices_of_kind(world, Kind.OWNERSHIP_SOUGHT, C)) == 0
    alarms = [each for _, _, each in world.notices if each.kind is Kind.MAINTENANCE]
    assert Severity.ALARM not in {each.severity for each in alarms}


def test_failover_skips_node_in_maintenance() -> None:
    world = running(nodes=(A, B, C))
    maintain(world, node=B)
    assert world.in_service(GROUPWARE) == [A]
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [C], within_ms=10_000)


def test_node_maintenance_moves_hierarchy_away_and_switchback_returns_it() -> None:
    world = running(groupware(switchback=Switchback.AUTOMATIC))
    maintain(world, B, node=A, moves=True)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=3_000)
    world.run(30_000)
    assert world.in_service(GROUPWARE) == [B]
    maintain(world, node=A, lasts_ms=0)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=10_000)


def test_switchover_to_node_in_maintenance_suggests_ending_maintenance() -> None:
    world = running()
    maintain(world, node=B)
    request = world.command(A, bring_in_service(B))
    world.run(1_000)
    assert world.answers[request].text == (
        "db-02 cannot take over groupware: the node is in maintenance. To end "
        "the maintenance, run: kage maintenance off db-02"
    )


def test_explanation_names_maintenance_instead_of_takeover_order() -> None:
    world = running()
    maintain(world)
    world.power_off(A)
    world.run(5_000)
    world.boot(A)
    world.run(12_000)
    found = explain(world.node(B).context, GROUPWARE, Instant(world.now))
    assert (found.text, found.until) == ("the hierarchy is in maintenance", FOREVER)


def test_stop_for_maintenance_is_reported_as_out_of_service() -> None:
    world = running()
    maintain(world, stops=True)
    assert [each.text for each in notices_of_kind(world, Kind.MOVE_BEGUN)] == [
        "Taking the hierarchy out of service: maintenance mode requires the hierarchy to be stopped."
    ]


def test_start_and_end_of_maintenance_are_each_reported_once() -> None:
    world = running()
    maintain(world, lasts_ms=5_000)
    world.run(10_000)
    told = [each.text for _, _, each in world.notices if each.kind is Kind.MAINTENANCE]
    assert told == ["groupware is in maintenance for 5 s", "Maintenance of groupware has ended."]


def test_rebooted_owner_in_maintenance_restarts_if_no_peer_is_eligible() -> None:
    world = running()
    for node in (A, B):
        maintain(world, node=node)
    world.shut_down(A)
    world.run(10_000)
    assert world.in_service(GROUPWARE) == []
    world.boot(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=10_000)


@pytest.mark.parametrize("other_ms", [-3_600_000, 3_600_000], ids=["slow", "fast"])
def test_maintenance_expires_by_clock_of_receiving_node(other_ms: int) -> None:
    world = running()
    other = world.machines[B]
    assert other.agent is not None
    at = other.clock(world.now)
    world.step(other, other.agent, ClockRead(at, world.now + other_ms))
    maintain(world, A, lasts_ms=20_000)
    world.run(15_000)
    assert all(world.node(node).state.hierarchies[GROUPWARE].hands_off for node in (A, B))
    world.run(10_000)
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=10_000)


@pytest.mark.parametrize("quorum", Quorum)
@pytest.mark.parametrize("stopped", ["for maintenance", "by out-of-service"])
def test_stopped_hierarchy_stays_stopped_after_rename(quorum: Quorum, stopped: str) -> None:
    world, other = running(quorum=quorum), HierarchyId("mail")
    if stopped == "for maintenance":
        assert maintain(world, stops=True)
    else:
        world.command(A, take_out_of_service())
    world.run(5_000)
    world.reload(cluster(replace(groupware(), name=other), quorum=quorum))
    world.run(30_000)
    assert world.in_service(other) == []
    if stopped == "for maintenance":
        assert maintain(world, hierarchy=other, lasts_ms=0)
    else:
        world.command(A, BringInService(hierarchy=other))
    assert world.run_until(lambda: world.in_service(other) == [A], within_ms=5_000)
