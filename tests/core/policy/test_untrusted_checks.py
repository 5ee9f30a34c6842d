"""Tests of user scripts whose check may see the owner's instance, or start an instance of its own."""

from typing import Any

import pytest

from agent.core.effects import Kind, Severity
from agent.core.enums import Action, OnAuthorityLost
from agent.core.ids import NodeId, Tag
from agent.core.messages import TakeOutOfService
from agent.core.model import Hierarchy
from agent.core.policy import strays
from tests.core.policy.test_maintenance import maintain
from tests.core.policy.test_strays import (
    PASSES,
    PROBE_MS,
    THREE,
    changes,
    move_by_hand_in_maintenance,
    severities,
    takeover_ms,
)
from tests.core.queries import notices_of_kind, start_times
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
from tests.simulated.script import FAILS, HANGS, UNANSWERED, ScriptedResult
from tests.simulated.world import World

DEFAULT: dict[str, Any] = {"probed_on_demand": True}
INCLUDED: dict[str, Any] = {"probe_interval_ms": PROBE_MS}
EXCLUDED: dict[str, Any] = {}
UNCHECKED: dict[str, Any] = {"check_interval_ms": 0}


def scripts(probes: dict[str, Any], *added: Tag, nodes: tuple[NodeId, ...] = (A, B)) -> Hierarchy:
    return groupware(nodes=nodes, resources=chain(*CHAIN, *added, untrusted_check=True, **probes))


def with_shared_object(probes: dict[str, Any], **settings: Any) -> World:
    world = running(scripts(probes, nodes=settings.get("nodes", (A, B))), **settings)
    world.kits.user_checks.shared = frozenset({CYDE})
    world.run(PROBE_MS)
    return world


def reboot(world: World, node: NodeId, *started_at_boot: Tag) -> None:
    world.power_off(node)
    world.start_by_hand(node, *started_at_boot)
    world.boot(node)
    world.run(PROBE_MS)


@pytest.mark.parametrize("probes", [DEFAULT, INCLUDED])
@pytest.mark.parametrize("target", [{}, {"node": B}])
def test_idle_maintenance_only_warns_and_delays_no_later_recovery(
    probes: dict[str, Any], target: dict[str, Any]
) -> None:
    world = with_shared_object(probes)
    world.script.always(B, CYDE, Action.CHECK, PASSES)
    maintain(world, **target)
    maintain(world, lasts_ms=0, **target)
    assert (severities(world), changes(world)) == ([Severity.WARNING], [])
    for tag in (FS, CYDE):
        world.break_resource(A, tag, killed=True)
        world.run(1_000)
    assert changes(world) == [(A, Action.RECOVER, FS), (A, Action.RECOVER, CYDE)]
    assert notices_of_kind(world, Kind.START_DELAYED) == []


@pytest.mark.parametrize("is_planned", [True, False])
def test_suspicion_causes_no_remove_or_delay_in_takeover(is_planned: bool) -> None:
    world = with_shared_object(INCLUDED, **THREE)
    for node in (B, C):
        world.script.always(node, CYDE, Action.CHECK, PASSES)
    if is_planned:
        world.command(A, bring_in_service(B))
    else:
        world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], 3_000)
    assert start_times(world, Action.REMOVE, B) == start_times(world, Action.REMOVE, C) == []


def test_owner_that_waits_for_every_reported_stray_is_released(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(strays, "_has_rival", lambda _, report: bool(report.strays))
    world = with_shared_object(INCLUDED)
    for tag in (FS, CYDE):
        world.break_resource(A, tag, killed=True)
        world.run(1_000)
    assert changes(world) == [(A, Action.RECOVER, FS), (A, Action.RECOVER, CYDE)]


@pytest.mark.parametrize("probes", [DEFAULT, INCLUDED, EXCLUDED, UNCHECKED])
@pytest.mark.parametrize("check", [PASSES, UNANSWERED, HANGS])
@pytest.mark.parametrize("is_isolated", [False, True])
def test_booting_standby_removes_nothing(
    probes: dict[str, Any], check: ScriptedResult, is_isolated: bool
) -> None:
    world = running(scripts(probes), **THREE)
    world.script.always(B, CYDE, Action.CHECK, check)
    if is_isolated:
        world.network.partition(A, B)
    reboot(world, B)
    assert changes(world) == []
    assert world.node(B).context.machines[GROUPWARE].is_standing_by


@pytest.mark.parametrize("probes", [DEFAULT, INCLUDED, EXCLUDED])
def test_former_owner_does_not_remove_added_resource(probes: dict[str, Any]) -> None:
    world, added = running(scripts(probes)), Tag("record")
    world.command(A, bring_in_service(B))
    world.run(2_000)
    world.script.always(A, added, Action.CHECK, PASSES)
    world.reload(cluster(scripts(probes, added)))
    world.run(2_000)
    world.crash(A)
    world.start(A)
    world.run(PROBE_MS)
    assert start_times(world, Action.REMOVE, A, added) == []
    assert bool(start_times(world, Action.CHECK, A, added)) == (probes is INCLUDED)


def test_excluded_repairing_check_starts_nothing_on_standby() -> None:
    world = World(cluster(scripts(EXCLUDED)))
    world.kits.user_checks.repairing = frozenset({CYDE})
    world.start()
    world.run(2 * PROBE_MS)
    reboot(world, B)
    assert start_times(world, Action.CHECK, B, CYDE) == []
    world.command(A, bring_in_service(B))
    world.run(2 * PROBE_MS)
    assert (world.in_service(GROUPWARE), world.machines[A].strays) == ([B], set())


def test_copies_moved_in_maintenance_are_stopped_top_down_each_time() -> None:
    world = running(scripts(DEFAULT))
    world.script.always(A, CYDE, Action.CHECK, ScriptedResult(takes_ms=500))
    for _ in range(2):
        move_by_hand_in_maintenance(world, FS, CYDE)
        world.run(3_000)
    stops = [(B, Action.REMOVE, CYDE), (B, Action.REMOVE, FS)]
    assert changes(world) == [*stops, (A, Action.RECOVER, FS), (A, Action.RECOVER, CYDE)] * 2


@pytest.mark.parametrize("host", [B, C])
def test_copy_is_stopped_or_adopted_in_failover_after_maintenance(host: NodeId) -> None:
    world = running(scripts(DEFAULT | {"local_recovery": False}, nodes=(A, B, C)), **THREE)
    move_by_hand_in_maintenance(world, CYDE, to=host)
    world.run(3_000)
    assert (world.in_service(GROUPWARE), world.machines[host].strays) == ([B], set())
    assert all(at < start_times(world, Action.RESTORE, B)[0] for at in start_times(world, Action.REMOVE, C))


def test_unstoppable_copy_delays_owner_until_stopped_by_hand() -> None:
    world = running(scripts(DEFAULT))
    world.script.always(B, CYDE, Action.REMOVE, FAILS)
    move_by_hand_in_maintenance(world, CYDE)
    world.run(200_000)
    assert (set(changes(world)), severities(world)[-1]) == ({(B, Action.REMOVE, CYDE)}, Severity.ALARM)
    world.stop_by_hand(B, CYDE)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=21_000)


@pytest.mark.parametrize("probes", [DEFAULT, INCLUDED])
def test_takeover_stops_copy_that_started_at_boot_without_its_mount(probes: dict[str, Any]) -> None:
    world = running(with_resource(scripts(probes), FS, kit="filesystem", untrusted_check=False))
    reboot(world, B, CYDE)
    assert changes(world) == []
    assert takeover_ms(world) < 3_000
    assert changes(world)[:2] == [(B, Action.REMOVE, CYDE), (B, Action.RESTORE, FS)]


def test_copy_that_started_at_boot_is_stopped_while_hierarchy_is_out_of_service() -> None:
    world = running(scripts(DEFAULT))
    world.command(A, TakeOutOfService(hierarchy=GROUPWARE))
    world.run(2_000)
    reboot(world, B, CYDE)
    assert changes(world)[-1] == (B, Action.REMOVE, CYDE)


@pytest.mark.parametrize("restarts", [False, True])
def test_node_without_authority_stops_what_it_started(restarts: bool) -> None:
    world = running(scripts(EXCLUDED), on_authority_lost=OnAuthorityLost.STOP, stop_within_ms=1_000, **THREE)
    if restarts:
        world.crash(A)
        world.start(A)
    for peer in (B, C):
        world.network.partition(A, peer)
    world.run(PROBE_MS)
    assert (world.in_service(GROUPWARE), world.machines[A].occupied) == ([B], set())
