"""Maintenance: nothing is done by itself about a hierarchy, or with a node, until it is over."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from agent.core.effects import Kind, Severity
from agent.core.enums import Action, Quorum, ResourceState, Switchback
from agent.core.events import ClockRead
from agent.core.ids import FOREVER, HierarchyId, Instant
from agent.core.messages import BringInService, Maintain, Maintenance
from agent.core.phrases import say
from agent.core.policy.explanation import explain
from agent.core.protocol_version import FIRST
from tests.core.reference import CYDE, GROUPWARE, A, B, C, bring, cluster, groupware, running, take_out
from tests.core.seen import of_kind, starts, state
from tests.simulated.world import World

LONG_MS = 60_000


def maintain(world: World, at: Any = A, *, lasts_ms: int = LONG_MS, **word: Any) -> bool:
    """Of the reference hierarchy, where no node is named; 0 ms: it is over."""
    until_ms = world.now + lasts_ms if lasts_ms else 0
    about = word if "node" in word else {"hierarchy": GROUPWARE, **word}
    request = world.command(at, Maintain(word=Maintenance(since_ms=world.now, until_ms=until_ms, **about)))
    world.run(1_000)
    return world.answers[request].accepted


def test_an_owner_killed_in_maintenance_is_replaced_once_that_is_over() -> None:
    world = running()
    assert maintain(world, lasts_ms=30_000, why="new disks")
    world.power_off(A)
    world.run(20_000)
    assert world.in_service(GROUPWARE) == []
    alarms = [each for each in of_kind(world, Kind.MAINTENANCE, B) if each.severity is Severity.ALARM]
    state = say("node-lost", node=A)
    assert [each.phrase for each in alarms] == [say("left-in-maintenance", state=state, hierarchy=GROUPWARE)]
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=11_000)


def test_the_end_can_be_told_to_any_node_also_when_the_owner_is_gone() -> None:
    world = running()
    maintain(world)
    world.power_off(A)
    world.run(10_000)
    maintain(world, B, lasts_ms=0)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=3_000)


def test_what_fails_in_maintenance_is_shown_and_repaired_only_after_it() -> None:
    world = running()
    maintain(world)
    world.breaks(A, CYDE)
    world.run(30_000)
    assert state(world, A, CYDE) is ResourceState.OSF
    assert starts(world, Action.RECOVER) == []
    assert len(of_kind(world, Kind.RESOURCE_FAILED)) == 1
    owns, failed, left = explain(world.node(A).parts, GROUPWARE, Instant(world.now)).text.split("; ")
    assert (owns, left) == ("this node owns it", "it is in maintenance, so nothing is repaired or moved")
    assert failed.startswith(f"{CYDE} failed: ")
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=60_000)
    assert len(starts(world, Action.RECOVER)) == 1


def test_what_an_operator_started_again_in_maintenance_is_left_alone_after_it() -> None:
    world = running()
    maintain(world)
    world.breaks(A, CYDE)
    world.run(30_000)
    world.machines[A].working.add(CYDE)
    world.run(60_000)
    assert state(world, A, CYDE) is ResourceState.ISP
    assert starts(world, Action.RECOVER) == []


def test_an_agent_that_starts_in_maintenance_starts_nothing_that_was_stopped() -> None:
    world = running()
    maintain(world)
    world.breaks(A, CYDE)
    world.crash(A)
    world.run(500)
    world.start(A)
    begun = len(starts(world, Action.RESTORE))
    world.run(30_000)
    assert state(world, A, CYDE) is ResourceState.OSF
    assert len(starts(world, Action.RESTORE)) == begun
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=60_000)


def test_maintenance_outlasts_a_reboot_of_every_node() -> None:
    world = running()
    maintain(world)
    for node in (A, B):
        world.power_off(node)
    for node in (A, B):
        world.boot(node)
    world.run(20_000)
    assert world.in_service(GROUPWARE) == []
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=60_000)


def test_a_node_that_was_off_hears_of_it_from_the_arbiter() -> None:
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
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [other], within_ms=60_000)


def test_commands_work_in_maintenance() -> None:
    world = running()
    maintain(world)
    world.command(A, bring(B))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=3_000)


def test_a_machine_that_is_shut_down_in_maintenance_hands_nothing_over() -> None:
    world = running()
    maintain(world, lasts_ms=30_000)
    world.shut_down(A)
    world.run(10_000)
    assert world.in_service(GROUPWARE) == []
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=25_000)


def test_a_hierarchy_can_be_stopped_for_as_long_as_its_maintenance_lasts() -> None:
    world = running()
    maintain(world, B, lasts_ms=20_000, stops=True)
    world.run(10_000)
    assert world.occupied(GROUPWARE) == []
    request = world.command(B, bring())
    world.run(1_000)
    assert not world.answers[request].accepted
    assert "kage maintenance off groupware" in world.answers[request].text
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=12_000)


def test_of_several_nodes_that_could_take_it_after_maintenance_one_tries() -> None:
    world = running(nodes=(A, B, C))
    maintain(world, stops=True)
    world.power_off(A)
    world.run(20_000)
    maintain(world, C, lasts_ms=0)
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [B]
    assert len(of_kind(world, Kind.OWNERSHIP_SOUGHT, C)) == 0
    alarms = [each for _, _, each in world.notices if each.kind is Kind.MAINTENANCE]
    assert Severity.ALARM not in {each.severity for each in alarms}


def test_a_node_in_maintenance_takes_nothing_over() -> None:
    world = running(nodes=(A, B, C))
    maintain(world, node=B)
    assert world.in_service(GROUPWARE) == [A]
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [C], within_ms=10_000)


def test_a_node_in_maintenance_can_give_away_what_it_owns_and_gets_it_back() -> None:
    world = running(groupware(switchback=Switchback.AUTOMATIC))
    maintain(world, B, node=A, moves=True)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=3_000)
    world.run(30_000)
    assert world.in_service(GROUPWARE) == [B]
    maintain(world, node=A, lasts_ms=0)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=10_000)


def test_a_node_that_takes_nothing_in_maintenance_has_nothing_to_repair() -> None:
    world = running()
    maintain(world, node=B)
    request = world.command(A, bring(B))
    world.run(1_000)
    assert world.answers[request].text == (
        "db-02 can't take it: it is in maintenance; to end that: kage maintenance off db-02"
    )


def test_whose_turn_it_would_be_explains_nothing_in_maintenance() -> None:
    world = running()
    maintain(world)
    world.power_off(A)
    world.run(5_000)
    world.boot(A)
    world.run(12_000)
    found = explain(world.node(B).parts, GROUPWARE, Instant(world.now))
    assert (found.text, found.until) == ("it is in maintenance", FOREVER)


def test_a_stop_for_maintenance_is_told_as_no_move() -> None:
    world = running()
    maintain(world, stops=True)
    assert [each.text for each in of_kind(world, Kind.MOVE_BEGUN)] == [
        "taking it out of service: it is stopped for maintenance"
    ]


def test_one_node_tells_of_the_end() -> None:
    world = running()
    maintain(world, lasts_ms=5_000)
    world.run(10_000)
    told = [each.text for _, _, each in world.notices if each.kind is Kind.MAINTENANCE]
    assert told == ["groupware is in maintenance for 5 s", "the maintenance of groupware is over"]


def test_it_is_refused_while_a_node_would_not_understand_it() -> None:
    world = World(cluster())
    world.machines[B].speaks = FIRST
    world.start()
    world.run(5_000)
    assert not maintain(world)


def test_its_end_is_heard_also_when_a_node_was_put_back_to_a_version_without_it() -> None:
    world = running(nodes=(A, B, C))
    maintain(world)
    world.crash(B)
    world.machines[B].speaks = FIRST
    world.start(B)
    world.run(5_000)
    world.breaks(A, CYDE)
    assert maintain(world, C, lasts_ms=0)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=5_000)


def test_a_node_in_maintenance_starts_its_own_again_after_a_reboot_if_no_other_can() -> None:
    world = running()
    for node in (A, B):
        maintain(world, node=node)
    world.shut_down(A)
    world.run(10_000)
    assert world.in_service(GROUPWARE) == []
    world.boot(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=10_000)


@pytest.mark.parametrize("other_ms", [-3_600_000, 3_600_000], ids=["slow", "fast"])
def test_it_ends_by_the_clock_of_the_node_that_was_told(other_ms: int) -> None:
    world = running()
    other = world.machines[B]
    assert other.agent is not None
    at = other.clock(world.now)
    world.step(other, other.agent, ClockRead(at, world.now + other_ms))
    maintain(world, A, lasts_ms=20_000, stops=True)
    world.run(15_000)
    assert world.occupied(GROUPWARE) == []
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=10_000)
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=10_000)


@pytest.mark.parametrize("quorum", Quorum)
@pytest.mark.parametrize("stopped", ["for maintenance", "by out-of-service"])
def test_what_an_operator_stopped_stays_stopped_under_another_name(quorum: Quorum, stopped: str) -> None:
    world, other = running(quorum=quorum), HierarchyId("mail")
    if stopped == "for maintenance":
        assert maintain(world, stops=True)
    else:
        world.command(A, take_out())
    world.run(5_000)
    world.reload(cluster(replace(groupware(), name=other), quorum=quorum))
    world.run(30_000)
    assert world.in_service(other) == []
    if stopped == "for maintenance":
        assert maintain(world, hierarchy=other, lasts_ms=0)
    else:
        world.command(A, BringInService(hierarchy=other))
    assert world.run_until(lambda: world.in_service(other) == [A], within_ms=5_000)
