"""Tests of standby probes, and of the response to resources that run on a standby (strays)."""

from dataclasses import replace
from typing import Any

import pytest

from agent.core.effects import Kind, Severity
from agent.core.enums import Action, Outcome, Quorum, ResourceState
from agent.core.ids import Instant, NodeId, Tag
from agent.core.policy.ownership.explanation import explain
from agent.core.policy.strays import find_all
from tests.core.policy.test_maintenance import maintain
from tests.core.queries import ineligibility, notices_of_kind, resource_state, start_times
from tests.core.reference import (
    CHAIN,
    CYDE,
    FS,
    GROUPWARE,
    A,
    B,
    C,
    bring_in_service,
    chain,
    cluster,
    groupware,
    running,
    with_resource,
)
from tests.simulated.script import FAILS, HANGS, UNANSWERED, WORKS, ScriptedResult
from tests.simulated.world import World

PROBE_MS = 30_000
PASSES = ScriptedResult(Outcome.OK)
THREE: dict[str, Any] = {"nodes": (A, B, C), "quorum": Quorum.MAJORITY}


def probed(
    *, nodes: tuple[NodeId, ...] = (A, B), interval_ms: int = PROBE_MS, passing: bool = False, **settings: Any
) -> World:
    """Return the running reference cluster, whose standbys probe every resource and have tested the checks.

    With `passing`, the application's check passes on the standbys from the time that the owner serves.
    """
    hierarchy = groupware(nodes=nodes, resources=chain(*CHAIN, probe_interval_ms=interval_ms))
    world = running(hierarchy, nodes=nodes, **settings)
    for node in nodes[1:] if passing else ():
        world.script.always(node, CYDE, Action.CHECK, PASSES)
    world.run(PROBE_MS)
    return world


def with_stray(*tags: Tag, node: NodeId = B, **settings: Any) -> World:
    """Return a cluster in which a standby has found these strays."""
    world = probed(**settings)
    world.start_by_hand(node, *tags)
    world.run(PROBE_MS + 1_000)
    return world


def severities(world: World, node: NodeId = B) -> list[Severity]:
    return [notice.severity for notice in notices_of_kind(world, Kind.STRAY_RESOURCE, node)]


def changes(world: World) -> list[tuple[NodeId, Action, Tag]]:
    """Return the actions other than checks since the first start of the hierarchy."""
    actions = [(node, start.action, start.tag) for _, node, start in world.actions]
    return [action for action in actions if action[1] is not Action.CHECK][len(CHAIN) :]


def move_by_hand_in_maintenance(world: World, *tags: Tag, to: NodeId = B) -> None:
    maintain(world)
    world.stop_by_hand(A, *tags)
    world.start_by_hand(to, *tags)
    maintain(world, lasts_ms=0)


def takeover_ms(world: World) -> int:
    """Power the owner off, and return the time until the hierarchy is in service again."""
    began = world.now
    world.power_off(A)
    while not world.in_service(GROUPWARE) and world.now < began + 10_000:
        world.run(1)
    return world.now - began


def test_stray_raises_one_alarm_is_left_running_and_clears_when_stopped() -> None:
    world = with_stray(CYDE)
    world.run(3 * PROBE_MS)
    (alarm,) = notices_of_kind(world, Kind.STRAY_RESOURCE, B)
    assert (alarm.severity, alarm.tag) == (Severity.ALARM, CYDE)
    assert alarm.text.startswith(
        f"{CYDE} is running on {B}, which is a standby for groupware. Stop it on {B}."
    )
    assert resource_state(world, B, CYDE) is ResourceState.ISU
    assert [[text for *_, text in find_all(world.node(node).context)] for node in (A, B)] == [
        [alarm.phrase]
    ] * 2
    assert (changes(world), ineligibility(world, B)) == ([], "")
    world.stop_by_hand(B, CYDE)
    world.run(10_100)
    assert severities(world) == [Severity.ALARM, Severity.INFO]
    assert resource_state(world, B, CYDE) is ResourceState.OSU
    assert list(find_all(world.node(A).context)) == []


@pytest.mark.parametrize("settings", [{}, THREE])
def test_end_of_maintenance_stops_strays_top_down_before_owner_recovers(settings: dict[str, Any]) -> None:
    world = probed(**settings)
    move_by_hand_in_maintenance(world, FS, CYDE)
    assert changes(world) == [
        (B, Action.REMOVE, CYDE),
        (B, Action.REMOVE, FS),
        (A, Action.RECOVER, FS),
        (A, Action.RECOVER, CYDE),
    ]
    assert (world.in_service(GROUPWARE), world.machines[B].strays) == ([A], set())


def test_stray_in_maintenance_is_a_warning_until_maintenance_expires() -> None:
    world = probed()
    maintain(world, lasts_ms=2 * PROBE_MS)
    world.start_by_hand(B, CYDE)
    world.run(PROBE_MS + 1_000)
    assert (severities(world), changes(world)) == ([Severity.WARNING], [])
    world.run(PROBE_MS)
    assert severities(world) == [Severity.WARNING, Severity.ALARM]
    assert changes(world) == []


def test_end_of_node_maintenance_finds_strays_on_that_node() -> None:
    world = probed()
    maintain(world, node=B)
    world.start_by_hand(B, CYDE)
    maintain(world, node=B, lasts_ms=0)
    assert (severities(world), changes(world)) == ([Severity.ALARM], [])


def test_probe_that_started_before_end_of_maintenance_is_repeated() -> None:
    world = probed()
    maintain(world, lasts_ms=9 * PROBE_MS)
    world.script.once(B, CYDE, Action.CHECK, replace(FAILS, takes_ms=3_000))
    checks = len(start_times(world, Action.CHECK, B, CYDE))
    assert world.run_until(lambda: len(start_times(world, Action.CHECK, B, CYDE)) > checks, 2 * PROBE_MS)
    world.stop_by_hand(A, CYDE)
    world.start_by_hand(B, CYDE)
    maintain(world, lasts_ms=0)
    world.run(5_000)
    assert changes(world) == [(B, Action.REMOVE, CYDE), (A, Action.RECOVER, CYDE)]


def test_unstoppable_stray_delays_owner_without_self_fence_until_stopped_by_hand() -> None:
    world = probed()
    world.script.always(B, CYDE, Action.REMOVE, FAILS)
    move_by_hand_in_maintenance(world, FS, CYDE)
    world.run(600_000)
    assert set(changes(world)) == {(B, Action.REMOVE, CYDE)}
    assert (world.fenced, ineligibility(world, B)) == ([], "")
    assert len(notices_of_kind(world, Kind.START_DELAYED)) == 1
    assert f"may be running on {B}" in explain(world.node(A).context, GROUPWARE, Instant(world.now)).text
    world.stop_by_hand(B, CYDE)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=21_000)


def test_switchover_adopts_strays_that_run_with_their_dependencies() -> None:
    world = with_stray(FS, CYDE)
    world.command(A, bring_in_service(B))
    world.run(2_000)
    assert (world.in_service(GROUPWARE), start_times(world, Action.REMOVE, B)) == ([B], [])
    assert severities(world) == [Severity.ALARM, Severity.ALARM, Severity.INFO, Severity.INFO]


@pytest.mark.parametrize("maintenance_ms", [0, 60_000])
def test_switchover_first_stops_stray_that_runs_without_its_storage(maintenance_ms: int) -> None:
    world = with_stray(CYDE)
    maintain(world, lasts_ms=maintenance_ms)
    world.command(A, bring_in_service(B))
    world.run(2_000)
    on_standby = [change[1:] for change in changes(world) if change[0] == B]
    assert on_standby == [(Action.REMOVE, CYDE), *((Action.RESTORE, tag) for tag in CHAIN)]


def test_adopted_stray_is_removed_if_start_fails_below_it() -> None:
    world = with_stray(FS, CYDE)
    world.script.always(B, FS, Action.RESTORE, FAILS)
    world.command(A, bring_in_service(B))
    world.run(5_000)
    assert (world.in_service(GROUPWARE), world.machines[B].strays) == ([A], set())


@pytest.mark.parametrize("result", [UNANSWERED, HANGS])
def test_inconclusive_periodic_probe_changes_nothing(result: ScriptedResult) -> None:
    world = probed()
    world.script.always(B, CYDE, Action.CHECK, result)
    world.run(5 * PROBE_MS)
    assert (severities(world), changes(world), ineligibility(world, B)) == ([], [], "")


def test_inconclusive_probe_after_maintenance_delays_owner_only_until_timeouts() -> None:
    world = probed()
    world.script.always(B, CYDE, Action.CHECK, HANGS)
    world.script.always(B, CYDE, Action.REMOVE, HANGS)
    maintain(world)
    world.stop_by_hand(A, CYDE)
    maintain(world, lasts_ms=0)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=21_000)
    assert changes(world) == [(A, Action.RECOVER, CYDE)]


def test_check_that_passes_after_stop_is_not_a_stray_and_is_not_repeated() -> None:
    world = probed()
    world.script.always(A, CYDE, Action.CHECK, PASSES)
    world.command(A, bring_in_service(B))
    world.run(2_000)
    checks = start_times(world, Action.CHECK, A, CYDE)
    world.break_resource(B, CYDE)
    world.run(5 * PROBE_MS)
    assert (severities(world, A), start_times(world, Action.CHECK, A, CYDE)) == ([Severity.INFO], checks)
    assert world.in_service(GROUPWARE) == [B]


def test_check_that_passes_beside_owner_is_only_a_warning_with_a_remedy() -> None:
    world = probed(passing=True)
    world.script.once(B, CYDE, Action.CHECK, FAILS)  # A lost request does not prove that the check is local.
    world.run(5 * PROBE_MS)
    assert severities(world) == [Severity.WARNING, Severity.INFO, Severity.WARNING]
    warning = notices_of_kind(world, Kind.STRAY_RESOURCE, B)[-1]
    assert "to silence this warning" in warning.text
    assert [[text for *_, text in find_all(world.node(node).context)] for node in (A, B)] == [
        [warning.phrase]
    ] * 2
    assert (resource_state(world, B, CYDE), changes(world)) == (ResourceState.OSU, [])


@pytest.mark.parametrize("check", [PASSES, HANGS, UNANSWERED])
def test_false_stray_does_not_delay_recovery_of_another_resource(check: ScriptedResult) -> None:
    world = probed(passing=True)
    world.script.always(B, CYDE, Action.CHECK, check)
    world.run(PROBE_MS)
    world.script.always(B, CYDE, Action.REMOVE, ScriptedResult(takes_ms=2_000))
    world.break_resource(A, FS, killed=True)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=3_000)
    world.run(3 * PROBE_MS)
    assert changes(world) == [(A, Action.RECOVER, FS)]
    assert Severity.ALARM not in severities(world)


@pytest.mark.parametrize("maintenance_ms", [0, 600_000])
def test_false_stray_on_third_node_does_not_block_switchover(maintenance_ms: int) -> None:
    world = probed(passing=True, **THREE)
    maintain(world, lasts_ms=maintenance_ms)
    world.command(A, bring_in_service(B))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=2_000)
    assert len(start_times(world, Action.REMOVE, C)) == 1


@pytest.mark.parametrize(("node", "settings"), [(B, {}), (C, THREE)])
@pytest.mark.parametrize("remove", [WORKS, FAILS])
def test_failover_first_stops_stray_that_runs_without_its_storage(
    node: NodeId, settings: dict[str, Any], remove: ScriptedResult
) -> None:
    world = with_stray(CYDE, node=node, **settings)
    world.script.always(node, CYDE, Action.REMOVE, remove)
    assert takeover_ms(world) < 3_000
    assert changes(world) == [(node, Action.REMOVE, CYDE), *((node, Action.RESTORE, tag) for tag in CHAIN)]


def test_failover_first_stops_stray_whose_storage_is_not_probed() -> None:
    world = with_stray(CYDE)
    world.reload(cluster(with_resource(world.cluster.hierarchies[0], FS, probe_interval_ms=0)))
    assert takeover_ms(world) < 3_000
    assert changes(world)[0] == (B, Action.REMOVE, CYDE)


def test_excluding_resource_by_reload_clears_its_alarm() -> None:
    world = with_stray(CYDE)
    world.reload(cluster(with_resource(world.cluster.hierarchies[0], CYDE, probe_interval_ms=0)))
    checks = start_times(world, Action.CHECK, B, CYDE)
    world.run(3 * PROBE_MS)
    assert severities(world) == [Severity.ALARM, Severity.INFO]
    assert start_times(world, Action.CHECK, B, CYDE) == checks


@pytest.mark.parametrize("settings", [{}, THREE])
@pytest.mark.parametrize("check", [WORKS, HANGS])
def test_adoptable_stray_and_hung_probe_keep_takeover_time(
    settings: dict[str, Any], check: ScriptedResult
) -> None:
    durations_ms = []
    for interval_ms in (0, 3_000):  # At this interval, a hung probe is always in progress.
        world = probed(interval_ms=interval_ms, **settings)
        for node in world.cluster.nodes[1:]:
            world.start_by_hand(node, FS)
            world.script.always(node, FS, Action.REMOVE, HANGS)
            world.script.always(node, CYDE, Action.CHECK, check)
        world.run(PROBE_MS + 1_000)
        durations_ms.append(takeover_ms(world))
    assert durations_ms[1] <= durations_ms[0] + 2 < 3_000  # Cancelling a probe takes 1 ms.


def test_standby_with_stray_is_first_to_replace_lost_owner() -> None:
    world = with_stray(FS, CYDE, node=C, **THREE)
    assert takeover_ms(world) < 3_000
    assert (world.in_service(GROUPWARE), start_times(world, Action.RESTORE, B)) == ([C], [])


def test_takeover_after_maintenance_waits_for_sweep_of_other_standby() -> None:
    world = probed(**THREE)
    world.script.always(C, CYDE, Action.CHECK, ScriptedResult(takes_ms=500))
    maintain(world)
    world.power_off(A)
    world.run(5_000)
    world.start_by_hand(C, CYDE)
    maintain(world, B, lasts_ms=0)
    world.run(2_000)
    assert (changes(world)[0], world.in_service(GROUPWARE)) == ((C, Action.REMOVE, CYDE), [B])


def test_owner_does_not_wait_for_lost_standby() -> None:
    world = with_stray(CYDE, **THREE)
    world.power_off(B)
    world.break_resource(A, CYDE, killed=True)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=3_000)


def test_standby_with_many_resources_runs_at_most_two_probes_per_second() -> None:
    resources = tuple(
        chain(Tag(f"r{n}"), probe_interval_ms=PROBE_MS, check_interval_ms=600_000)[0] for n in range(80)
    )
    world = running(groupware(resources=resources))
    world.run(40_000)
    before = len(start_times(world, Action.CHECK, B))
    world.run(40_000)
    assert len(start_times(world, Action.CHECK, B)) - before == 80
