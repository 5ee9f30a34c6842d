"""Tests of the relations between hierarchies: the start and stop order (`waits_for`), and `avoid`."""

from dataclasses import replace
from typing import Any

import pytest

from agent.core.effects import Kind, Severity
from agent.core.enums import Action, Quorum, Switchback
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import BringInService, Maintain, Maintenance, TakeOutOfService
from agent.core.model import Hierarchy, Limits
from agent.core.policy.ownership.explanation import explain
from tests.core.queries import notices_of_kind, start_times
from tests.core.reference import A, B, C, chain, cluster
from tests.simulated.script import HANGS, ScriptedResult
from tests.simulated.world import World

DB, WEB = HierarchyId("db"), HierarchyId("web")
NODES = (A, B, C)
SLOW_MS = 3_000


def hierarchy(name: HierarchyId, *nodes: NodeId, **settings: Any) -> Hierarchy:
    return Hierarchy(name=name, resources=chain(Tag(name)), nodes=nodes or NODES, **settings)


def started(*hierarchies: Hierarchy, quorum: Quorum = Quorum.MAJORITY) -> World:
    """Return a running cluster in which db is slow to start and web is slow to stop."""
    world = World(cluster(*hierarchies, nodes=NODES, quorum=quorum))
    for node in NODES:
        world.script.always(node, Tag(DB), Action.RESTORE, ScriptedResult(takes_ms=SLOW_MS))
        world.script.always(node, Tag(WEB), Action.REMOVE, ScriptedResult(takes_ms=SLOW_MS))
    world.start()
    world.run(15_000)
    assert all(world.in_service(spec.name) for spec in hierarchies)
    return world


def ordered(*web_nodes: NodeId, **settings: Any) -> World:
    return started(hierarchy(DB), hierarchy(WEB, *web_nodes, waits_for=(DB,), **settings))


def last(world: World, action: Action, name: HierarchyId, node: NodeId) -> int:
    return start_times(world, action, node, Tag(name))[-1]


def locations(world: World) -> list[NodeId]:
    return [*world.in_service(DB), *world.in_service(WEB)]


@pytest.mark.parametrize("quorum", Quorum)
@pytest.mark.parametrize("node", [A, B])
def test_boot_starts_dependent_as_soon_as_awaited_is_in_service(node: NodeId, quorum: Quorum) -> None:
    world = started(hierarchy(WEB, node, waits_for=(DB,)), hierarchy(DB), quorum=quorum)
    delay_ms = last(world, Action.RESTORE, WEB, node) - last(world, Action.RESTORE, DB, A)
    assert SLOW_MS <= delay_ms < SLOW_MS + 100


def test_failover_of_both_starts_awaited_first() -> None:
    world = ordered(A, C)
    world.power_off(A)
    world.run(15_000)
    assert locations(world) == [B, C]
    assert last(world, Action.RESTORE, WEB, C) >= last(world, Action.RESTORE, DB, B) + SLOW_MS


def test_failover_of_awaited_leaves_dependent_running() -> None:
    world = ordered(C)
    before = len(start_times(world, Action.REMOVE, C, Tag(WEB)))
    world.power_off(A)
    world.run(15_000)
    assert locations(world) == [B, C]
    assert len(start_times(world, Action.REMOVE, C, Tag(WEB))) == before


@pytest.mark.parametrize("how", ["leave", "maintenance"])
def test_evacuation_stops_dependent_first_and_starts_it_last(how: str) -> None:
    world = ordered(A, C)
    if how == "leave":
        world.depart(A)
    else:
        record = Maintenance(node=A, since_ms=world.now, until_ms=world.now + 60_000, moves=True)
        world.command(A, Maintain(word=record))
    world.run(15_000)
    assert locations(world) == [B, C]
    assert last(world, Action.REMOVE, DB, A) >= last(world, Action.REMOVE, WEB, A) + SLOW_MS
    assert last(world, Action.RESTORE, WEB, C) >= last(world, Action.RESTORE, DB, B) + SLOW_MS


def test_shutdown_of_all_hosts_stops_remote_dependent_first() -> None:
    world = started(hierarchy(DB, A), hierarchy(WEB, B, waits_for=(DB,)))
    world.depart(A)
    world.run(500)
    world.depart(B)
    world.run(10_000)
    assert locations(world) == []
    assert last(world, Action.REMOVE, DB, A) >= last(world, Action.REMOVE, WEB, B) + SLOW_MS


def test_last_host_to_shut_down_keeps_order_without_quorum() -> None:
    world = ordered()
    for node in (C, B):
        world.shut_down(node)
    world.run(10_000)
    assert locations(world) == [A, A]
    world.depart(A)
    world.run(10_000)
    assert world.occupied(DB) == []
    assert last(world, Action.REMOVE, DB, A) >= last(world, Action.REMOVE, WEB, A) + SLOW_MS


def test_stop_order_allows_for_remove_timeouts_of_whole_chain_at_host_shutdown() -> None:
    tags = [Tag(f"web-{index}") for index in range(3)]
    web = replace(hierarchy(WEB, waits_for=(DB,)), resources=chain(*tags, limits=Limits(remove_ms=60_000)))
    world = started(hierarchy(DB), web)
    for tag in tags:
        world.script.always(A, tag, Action.REMOVE, ScriptedResult(takes_ms=55_000))
    world.depart(A)
    world.run(164_000)
    assert world.in_service(DB) == [A]
    world.run(2_000)
    assert A not in world.in_service(DB)


def test_stop_order_times_out() -> None:
    web = replace(hierarchy(WEB, waits_for=(DB,)), resources=chain(Tag(WEB), limits=Limits(remove_ms=4_000)))
    world = started(hierarchy(DB), web)
    world.script.always(A, Tag(WEB), Action.REMOVE, HANGS)
    world.script.always(A, Tag(WEB), Action.FORCE_REMOVE, ScriptedResult(takes_ms=SLOW_MS))
    world.depart(A)
    world.run(3_500)
    assert world.in_service(DB) == [A]
    world.run(1_000)
    assert A not in world.in_service(DB)
    assert notices_of_kind(world, Kind.ORDER_WAIT)[-1].severity is Severity.WARNING


def test_dependent_of_held_hierarchy_waits_with_alarm_until_operator_overrides() -> None:
    world = ordered(A, B)
    world.command(A, TakeOutOfService(hierarchy=DB))
    world.run(5_000)
    assert locations(world) == [A]
    world.power_off(A)
    world.run(60_000)
    assert locations(world) == []
    assert [notice.severity for notice in notices_of_kind(world, Kind.ORDER_WAIT, B)] == [
        Severity.INFO,
        Severity.ALARM,
    ]
    assert "in service (db)" in explain(world.node(B).context, WEB, world.machines[B].clock(world.now)).text
    standby = explain(world.node(C).context, WEB, world.machines[C].clock(world.now))
    assert f"web is waiting to start on {B}" in standby.text
    world.command(C, BringInService(hierarchy=WEB))
    world.run(1_000)
    assert locations(world) == []
    world.command(C, BringInService(hierarchy=WEB, ignore_order=True))
    world.run(1_000)
    assert world.in_service(WEB) == [B]


def test_override_starts_held_dependent_on_chosen_node() -> None:
    world = ordered()
    for name in (WEB, DB):
        world.command(A, TakeOutOfService(hierarchy=name))
    world.run(10_000)
    world.command(A, BringInService(hierarchy=WEB, node=C, ignore_order=True))
    world.run(5_000)
    assert locations(world) == [C]


def test_dependent_is_not_moved_while_it_could_not_start() -> None:
    world = ordered(C, B, switchback=Switchback.AUTOMATIC)
    world.power_off(C)
    world.run(10_000)
    world.command(A, TakeOutOfService(hierarchy=DB))
    world.boot(C)
    world.run(30_000)
    request = world.command(B, BringInService(hierarchy=WEB, node=C))
    assert "would not start until db is in service" in world.answers[request].text
    assert locations(world) == [B]
    world.command(A, BringInService(hierarchy=DB))
    assert world.run_until(lambda: world.in_service(WEB) == [C], within_ms=30_000)


def test_restarted_agent_adopts_dependent_without_awaited() -> None:
    world = ordered(B)
    world.command(A, TakeOutOfService(hierarchy=DB))
    world.run(1_000)
    world.stop(B)
    world.run(1_000)
    world.start(B)
    world.run(5_000)
    assert world.node(B).state.hierarchies[WEB].arrived
    assert locations(world) == [B]


def test_unattended_hierarchy_counts_as_in_service() -> None:
    world = ordered(B, C)
    world.stop(A)
    world.run(5_000)
    world.command(B, BringInService(hierarchy=WEB, node=C))
    world.run(10_000)
    assert locations(world) == [A, C]


@pytest.mark.parametrize("quorum", Quorum)
@pytest.mark.parametrize("mutual", [False, True])
def test_first_start_separates_hierarchies_with_equal_priorities(mutual: bool, quorum: Quorum) -> None:
    db = hierarchy(DB, avoid=(WEB,) if mutual else ())
    assert sorted(locations(started(hierarchy(WEB, avoid=(DB,)), db, quorum=quorum))) == [A, B]


@pytest.mark.parametrize("mutual", [False, True])
@pytest.mark.parametrize("how", ["power_off", "depart"])
def test_hierarchies_that_lose_their_node_together_are_separated(how: str, mutual: bool) -> None:
    world = started(hierarchy(WEB, avoid=(DB,)), hierarchy(DB, avoid=(WEB,) if mutual else ()))
    for name in (DB, WEB):
        world.command(A, BringInService(hierarchy=name, node=A))
    world.run(10_000)
    assert locations(world) == [A, A]
    getattr(world, how)(A)
    world.run(15_000)
    assert sorted(locations(world)) == [B, C]


def test_avoid_permits_takeover_by_only_remaining_node() -> None:
    world = started(hierarchy(DB, A, B), hierarchy(WEB, A, B, avoid=(DB,)))
    world.power_off(B)
    assert world.run_until(lambda: locations(world) == [A, A], within_ms=3_000)


def test_switchback_skips_node_with_avoided_hierarchy() -> None:
    world = started(hierarchy(DB), hierarchy(WEB, avoid=(DB,), switchback=Switchback.AUTOMATIC))
    world.run(30_000)
    assert locations(world) == [A, B]


def test_first_start_adopts_running_hierarchy_beside_avoided_one() -> None:
    world = World(cluster(hierarchy(DB), hierarchy(WEB, avoid=(DB,)), nodes=NODES, quorum=Quorum.MAJORITY))
    world.machines[A].working |= {Tag(DB), Tag(WEB)}
    world.machines[A].occupied |= {Tag(DB), Tag(WEB)}
    world.start()
    world.run(15_000)
    assert locations(world) == [A, A]
    assert start_times(world, Action.REMOVE, A, Tag(WEB)) == []
