"""Tests of the core beside a peer whose release is too old for the cluster."""

from dataclasses import replace

import pytest

from agent.core.effects import Kind, Severity
from agent.core.enums import Quorum, Switchback
from agent.core.ids import FOREVER, NodeId
from agent.core.policy.conditions import find_conditions
from agent.core.protocol_version import CURRENT_VERSION, OLDEST_SUPPORTED_VERSION
from tests.core.reference import CYDE, GROUPWARE, A, B, C, bring_in_service, cluster, groupware
from tests.simulated.world import World

TOO_OLD = OLDEST_SUPPORTED_VERSION - 1


def running_with(versions: dict[NodeId, int], *hierarchies, nodes=(A, B), **settings) -> World:
    world = World(cluster(*hierarchies, nodes=nodes, **settings))
    for name, version in versions.items():
        world.machines[name].protocol_version = version
    world.start()
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=60_000)
    world.run(5_000)
    return world


def alarms(world: World) -> list[tuple[NodeId, NodeId | None]]:
    found = [(node, notice) for _, node, notice in world.notices if notice.kind is Kind.PEER_UNSUPPORTED]
    assert all(notice.severity is Severity.ALARM for _, notice in found)
    return [(node, notice.peer) for node, notice in found]


def unsupported_peers(world: World, node: NodeId) -> list[str]:
    conditions = find_conditions(world.node(node).context)
    return [condition.subject for condition in conditions if condition.kind is Kind.PEER_UNSUPPORTED]


@pytest.mark.parametrize(("old", "current"), [(A, B), (B, A)])
def test_owner_keeps_its_lease_and_one_alarm_is_raised(old: NodeId, current: NodeId) -> None:
    world = running_with({old: TOO_OLD}, quorum=Quorum.MAJORITY)  # Each of the two votes is needed.
    boots = world.machines[A].boots
    world.run(60_000)
    assert world.in_service(GROUPWARE) == [A]
    assert world.machines[A].boots == boots
    assert alarms(world) == [(current, old)]
    assert unsupported_peers(world, current) == [old]


def test_previous_release_raises_no_alarm() -> None:
    world = running_with({B: OLDEST_SUPPORTED_VERSION})
    request = world.command(A, bring_in_service(B))
    world.run(5_000)
    assert world.answers[request].accepted
    assert alarms(world) == []


def test_switchover_to_unsupported_peer_is_refused_until_its_upgrade() -> None:
    world = running_with({B: TOO_OLD})
    refusal = world.answers[world.command(A, bring_in_service(B))]
    assert (refusal.accepted, "too old" in refusal.text) == (False, True)
    world.stop(B)
    world.run(3_000)
    assert unsupported_peers(world, A) == []
    world.machines[B].protocol_version = CURRENT_VERSION
    world.start(B)
    world.run(5_000)
    world.command(A, bring_in_service(B))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=10_000)
    assert unsupported_peers(world, A) == []


def test_hierarchy_moves_away_from_unsupported_peer_but_does_not_switch_back() -> None:
    hierarchy = groupware(switchback=Switchback.AUTOMATIC, switchback_after_ms=5_000)
    world = running_with({A: TOO_OLD}, hierarchy)
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=30_000)
    world.boot(A)
    world.run(60_000)
    assert world.in_service(GROUPWARE) == [B]


@pytest.mark.parametrize("fault", ["power", "resource"])
def test_hierarchy_fails_over_to_unsupported_peer(fault: str) -> None:
    world = running_with({B: TOO_OLD})
    if fault == "power":
        world.power_off(A)
    else:
        world.kits.applications.fail(A, CYDE, responds=False)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=120_000)


def test_stored_version_does_not_make_a_peer_unsupported() -> None:
    world = running_with({A: TOO_OLD, B: TOO_OLD})
    for node in (A, B):
        world.stop(node)
    world.run(3_000)
    assert [stored.vocabulary for stored in world.machines[A].disk.spoken] == [TOO_OLD]
    for node in (A, B):
        world.machines[node].protocol_version = CURRENT_VERSION
    world.start(A)
    world.run(3_000)
    assert world.node(A).context.protocol_version == OLDEST_SUPPORTED_VERSION
    world.start(B)
    world.run(5_000)
    assert alarms(world) == []
    assert world.in_service(GROUPWARE) == [A]


def test_change_of_voters_is_refused_beside_unsupported_peer() -> None:
    world = running_with({B: TOO_OLD}, nodes=(A, B, C), quorum=Quorum.MAJORITY)
    world.power_off(C)
    world.run(30_000)
    context = world.node(A).context
    after = replace(context.state.cluster, replaced=(C,), voters_mark="next")
    assert "too old" in context.authority.membership_change_rejection(after, FOREVER)


def test_forced_quorum_is_refused_beside_unsupported_survivor() -> None:
    lost = (C, NodeId("db-04"))
    world = running_with({B: TOO_OLD}, nodes=(A, B, *lost), quorum=Quorum.MAJORITY)
    for node in lost:
        world.power_off(node)
    world.run(30_000)
    world.boot(A)  # The owner has self-fenced without its majority.
    world.run(30_000)
    node = world.node(A)
    before = node.state.cluster
    after = replace(before, nodes=(A, B), replaced=lost, forced=lost, voters_mark="next")
    assert "too old" in node.context.authority.membership_change_rejection(after, node.state.stepped_at)
