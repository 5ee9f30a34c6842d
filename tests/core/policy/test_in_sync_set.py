"""Whose copy of the data may be used: what a kit says, what voters know, what an operator insists on."""

from __future__ import annotations

from dataclasses import replace

import pytest

from agent.core.effects import Kind, Severity
from agent.core.enums import Action, Quorum
from agent.core.messages import BringInService
from agent.core.policy import in_sync_set
from agent.core.state import Goal
from tests.core.reference import CYDE, FS, GROUPWARE, A, B, C, bring, cluster, take_out
from tests.core.replicated import OTHER, beginning, begun, in_sync, replicated, say, trust
from tests.core.seen import of_kind, starts, why_not
from tests.simulated.script import Turn
from tests.simulated.world import World
from tests.support.messages import english, fields


def test_where_no_copy_counts_yet_nobody_starts_it_and_status_says_why() -> None:
    world = beginning()
    assert world.in_service(GROUPWARE) == []
    assert starts(world, Action.RESTORE) == []
    assert why_not(world, A) == why_not(world, B) == "no node's copy of fs-dir1 is in sync yet"


def test_the_first_copy_is_named_by_an_operator_and_from_then_on_the_register_says_it() -> None:
    world = beginning()
    answer = trust(world, B, first=True, asked=A)
    assert answer.accepted
    assert "the copy of db-02 is the valid one from now on" in answer.text
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=5_000)
    world.run(1_000)
    assert in_sync(world, A) == in_sync(world, B) == (B,)
    assert why_not(world, A) == "its copy lacks writes that db-02 may have"


def test_a_second_first_copy_is_refused() -> None:
    world = begun(copies=(A,))
    world.command(A, take_out())
    world.run(2_000)
    answer = trust(world, B, first=True)
    assert not answer.accepted
    assert "the copy of db-01 is in sync already" in answer.text


def test_a_node_that_is_not_in_sync_takes_nothing_over_however_long_the_owner_is_gone() -> None:
    world = begun(copies=(A,))
    world.power_off(A)
    world.run(120_000)
    assert world.in_service(GROUPWARE) == []
    assert starts(world, Action.RESTORE, B) == []


def test_a_node_that_is_in_sync_takes_over_and_the_returning_owner_counts_until_it_is_dropped() -> None:
    world = begun()
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=10_000)
    assert in_sync(world, B) == (A, B)
    say(world, B, B)
    assert in_sync(world, B) == (B,)
    world.boot(A)
    world.run(5_000)
    assert why_not(world, A) == "its copy lacks writes that db-02 may have"


def test_a_dropped_copy_is_an_alarm_and_a_whole_one_again_is_told() -> None:
    world = begun()
    say(world, A, A)
    say(world, A, A, B)
    dropped, added = of_kind(world, Kind.REPLICAS_CHANGED)[-2:]
    assert (fields(dropped, "clauses")["clauses"], dropped.severity) == (
        [{"id": "dropped", "node": B}],
        Severity.ALARM,
    )
    assert (fields(added, "clauses")["clauses"], added.severity) == (
        [{"id": "in-sync", "node": B}],
        Severity.INFO,
    )


def test_a_node_that_was_taken_from_the_hierarchy_is_told_and_no_alarm() -> None:
    world = begun()
    (spec,) = world.cluster.hierarchies
    world.reload(replace(world.cluster, hierarchies=(replace(spec, nodes=(A,)),)), A, B)
    say(world, A, A)
    (told,) = of_kind(world, Kind.REPLICAS_CHANGED)[-1:]
    assert (fields(told, "clauses")["clauses"], told.severity) == (
        [{"id": "no-copy", "node": B}],
        Severity.INFO,
    )


@pytest.mark.parametrize("lost", [True, False])
def test_what_may_be_lost_is_told_when_a_lost_owner_is_replaced_and_not_else(lost: bool) -> None:
    world = begun(may_lose="the last 5 s")
    world.script.once(B, FS, Action.RESTORE, Turn(takes_ms=5_000))  # in which its kit speaks
    if lost:
        world.power_off(A)
    else:
        world.command(A, bring(B))
    taken_up = world.node(B).parts.machines[GROUPWARE].life
    assert world.run_until(lambda: taken_up.goal is Goal.UP, within_ms=20_000)
    assert not taken_up.arrived
    say(world, B, B)
    (told,) = of_kind(world, Kind.REPLICAS_CHANGED, B)[-1:]
    assert told.text.endswith("db-01; fs-dir1: the last 5 s") is lost
    assert told.severity is (Severity.ALARM if lost else Severity.INFO)


@pytest.mark.parametrize("restarts", [True, False])
@pytest.mark.parametrize("is_back", [True, False])
def test_a_move_raises_an_alarm_only_if_the_other_copy_is_not_back_within_a_minute(
    is_back: bool, restarts: bool
) -> None:
    world = begun()
    world.script.once(B, FS, Action.RESTORE, Turn(takes_ms=5_000))  # in which its kit speaks
    world.command(A, bring(B))
    assert world.run_until(lambda: world.node(B).parts.machines[GROUPWARE].life.goal is Goal.UP, 20_000)
    say(world, B, B)

    def alarms() -> list[str]:
        told = of_kind(world, Kind.REPLICAS_CHANGED, B)
        return [each.text for each in told if each.severity is Severity.ALARM]

    world.run(50_000)
    assert alarms() == []
    if restarts:
        world.crash(B)
        world.start(B)
        world.run(3_000)
        say(world, B, B)
    if is_back:
        say(world, B, A, B)
    world.run(120_000)
    assert alarms() == ([] if is_back else [english("dropped", node=A)])


def test_a_copy_that_is_dropped_while_the_hierarchy_stops_is_an_alarm_at_once() -> None:
    world = begun()
    world.script.once(A, FS, Action.REMOVE, Turn(takes_ms=5_000))
    world.command(A, take_out())
    world.run(1_000)
    say(world, A, A)
    (told,) = of_kind(world, Kind.REPLICAS_CHANGED)[-1:]
    assert (fields(told, "clauses")["clauses"], told.severity) == (
        [{"id": "dropped", "node": B}],
        Severity.ALARM,
    )


def test_only_the_owners_kit_is_believed() -> None:
    world = begun()
    say(world, B, B)
    world.run(1_000)
    assert in_sync(world, A) == in_sync(world, B) == (A, B)


def test_the_last_copy_is_never_dropped() -> None:
    world = begun(copies=(A,))
    say(world, A)
    assert in_sync(world, A) == (A,)


def test_nothing_is_agreed_before_it_is_on_disk() -> None:
    world = begun()
    parts, at = world.node(A).parts, world.machines[A].clock(world.now)
    assert in_sync_set.agreed(parts, GROUPWARE, (A, B), at)
    assert not in_sync_set.agreed(parts, GROUPWARE, (A,), at)
    say(world, A, A)
    assert not in_sync_set.agreed(parts, GROUPWARE, (A,), at)
    world.run(100)
    assert in_sync_set.agreed(parts, GROUPWARE, (A,), world.machines[A].clock(world.now))


def test_with_two_replicated_resources_a_node_is_in_sync_when_both_its_copies_are() -> None:
    spec = replicated()
    second = replace(spec.resources[0], tag=OTHER)
    world = World(cluster(replace(spec, resources=(second, *spec.resources))))
    world.start()
    world.run(1_000)
    assert trust(world, A, first=True).accepted
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=5_000)
    say(world, A, A, B)
    assert in_sync(world, A) == (A,)  # nothing is known of the other one yet
    say(world, A, A, B, tag=OTHER)
    assert in_sync(world, A) == (A, B)
    say(world, A, A)
    assert in_sync(world, A) == (A,)


def test_what_kits_said_under_an_earlier_ownership_is_forgotten() -> None:
    world = begun()
    say(world, A, A, B)
    world.command(A, bring(B))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=5_000)
    say(world, B, B)
    world.run(1_000)
    assert world.node(A).parts.machines[GROUPWARE].life.replicas == {}


@pytest.mark.parametrize("first", [True, False])
def test_no_copy_is_trusted_while_another_node_may_be_writing(first: bool) -> None:
    world = begun(copies=(A,))
    answer = trust(world, B, first=first)
    assert not answer.accepted
    assert "db-01 runs it" in answer.text
    assert in_sync(world, B) == (A,)


def test_a_forced_copy_goes_in_service_and_what_is_lost_is_said() -> None:
    world = begun(copies=(A,))
    world.power_off(A)
    world.run(5_000)
    answer = trust(world, B, first=False)
    assert answer.accepted
    assert "what only db-01 has is lost" in answer.text
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=5_000)
    (told,) = of_kind(world, Kind.REPLICA_TRUSTED, B)
    assert told.severity is Severity.ALARM
    world.boot(A)
    world.run(5_000)
    assert in_sync(world, A) == (B,)
    assert world.in_service(GROUPWARE) == [B]


def test_a_copy_may_be_forced_by_a_node_that_has_just_started_once_the_owner_had_its_time_to_be_heard() -> (
    None
):
    world = begun(copies=(A,))
    for node in (A, B):
        world.power_off(node)
    world.boot(B)
    world.run(1_000)
    assert "may still run it" in trust(world, B, first=False).text
    world.run(60_000)  # the startup grace, and more
    assert trust(world, B, first=False).accepted
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=5_000)


def test_an_owner_whose_agent_was_stopped_is_done_without_step_by_step() -> None:
    world = begun(copies=(A,))
    world.stop(A)
    world.run(3_000)
    world.power_off(A)
    world.run(5_000)
    assert "kage in-service groupware --owner-is-off db-01" in trust(world, B, first=False).text
    request = world.command(B, BringInService(hierarchy=GROUPWARE, node=None, owner_is_off=A))
    assert world.run_until(lambda: request in world.answers, within_ms=1_000)
    assert world.answers[request].text == (
        "db-02 has recorded that db-01 is off, but no node can run it; `kage mirror status` shows why"
    )
    assert trust(world, B, first=False).accepted
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=5_000)


def test_force_is_refused_where_there_is_nothing_to_force() -> None:
    world = begun()
    world.command(A, take_out())
    world.run(2_000)
    assert "is in sync; to use it: kage in-service groupware" in trust(world, B, first=False).text
    unreplicated = World(cluster())
    unreplicated.start()
    unreplicated.run(3_000)
    assert "has no replicated resource" in trust(unreplicated, B, first=False).text


def test_an_operators_word_is_over_after_a_while() -> None:
    world = begun(nodes=(A, B, C), copies=(A,))
    world.power_off(A)
    world.run(5_000)
    world.machines[B].disk_full = True  # the takeover can't be recorded
    assert trust(world, B, first=False).accepted
    world.run(70_000)
    world.machines[B].disk_full = False
    world.run(70_000)
    assert world.in_service(GROUPWARE) == []
    assert why_not(world, B) == "its copy lacks writes that db-01 may have"


def test_an_owner_that_ran_on_without_its_own_copy_gives_it_up_once_it_is_down() -> None:
    world = begun()
    say(world, A, B)  # its own disk has failed: md goes on with the other leg alone
    world.breaks(A, CYDE)
    world.command(A, bring(B))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=10_000)
    world.power_off(B)
    world.run(60_000)
    assert world.in_service(GROUPWARE) == []


def test_an_owner_without_its_own_copy_does_not_start_it_again_when_a_move_finds_no_node() -> None:
    world = begun()
    say(world, A, B)
    restored = starts(world, Action.RESTORE, A)
    world.script.once(A, FS, Action.REMOVE, Turn(takes_ms=1_000))
    request = world.command(A, bring(B))
    world.shut_down(B)
    world.run(10_000)
    assert world.answers[request].accepted
    assert starts(world, Action.RESTORE, A) == restored
    world.boot(B)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=10_000)


def with_an_arbiter() -> World:
    """db-01 runs it, and both copies are in sync."""
    world = World(cluster(replicated(), quorum=Quorum.MAJORITY, arbiter=True))
    world.start()
    world.run(40_000)
    assert trust(world, A, first=True).accepted
    world.run(5_000)
    say(world, A, A, B)
    world.run(2_000)
    return world


def test_a_release_does_not_list_the_owners_dropped_copy_though_its_disk_still_does() -> None:
    world = with_an_arbiter()
    restored = starts(world, Action.RESTORE, A)
    world.machines[A].persist_ms = 5_000
    say(world, A, B)
    world.script.once(A, FS, Action.REMOVE, Turn(takes_ms=1_000))
    world.command(A, bring(B))
    world.depart(B)
    world.run(120_000)
    assert in_sync(world, A) == (B,)
    assert starts(world, Action.RESTORE, A) == restored


def test_a_node_whose_disk_hangs_leaves_at_the_arbiter_that_its_copy_was_dropped() -> None:
    world = with_an_arbiter()
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=10_000)
    say(world, B, B)
    world.run(2_000)
    world.shut_down(B)
    world.machines[A].persist_ms = 60_000
    world.boot(A)
    world.run(10_000)
    world.power_off(A)
    world.machines[A].persist_ms = 1
    world.boot(A)
    world.run(120_000)
    assert world.in_service(GROUPWARE) == []
    assert why_not(world, A) == "its copy lacks writes that db-02 may have"
