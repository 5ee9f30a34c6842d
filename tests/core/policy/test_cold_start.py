"""Tests of which node starts a hierarchy: at the first start, after an outage, or when it is found
running.
"""

import pytest

from agent.core.effects import Kind
from agent.core.enums import Action, Outcome, Quorum
from agent.core.ids import NodeId, Tag
from agent.core.model import Resource
from tests.core.reference import (
    CHAIN,
    ENI_0,
    ENI_1,
    FS,
    GROUPWARE,
    A,
    B,
    C,
    bring_in_service,
    cluster,
    groupware,
    running,
)
from tests.simulated.script import FAILS, HANGS, ScriptedResult
from tests.simulated.world import World

LINK = Resource(tag=Tag("link"), kit="link")
UNCHECKED = Resource(tag=Tag("app"), kit="generic", check_interval_ms=0)

GRACE_MS = 30_000


def test_first_start_is_on_highest_priority_node() -> None:
    world = World(cluster(groupware(nodes=(B, A))))
    world.start()
    world.run(2_000)
    assert world.in_service(GROUPWARE) == [B]


@pytest.mark.parametrize("late_ms", [0, 1_000, 3_000, 10_000])
@pytest.mark.parametrize("count", [3, 8])
def test_only_highest_priority_node_campaigns_even_if_it_starts_late(count: int, late_ms: int) -> None:
    first, *others = nodes = tuple(NodeId(f"db-0{number + 1}") for number in range(count))
    world = World(cluster(groupware(nodes=nodes), nodes=nodes, quorum=Quorum.MAJORITY))
    for node in others:
        world.start(node)
    world.run(late_ms)
    world.start(first)
    world.run(10_000)
    assert world.in_service(GROUPWARE) == [first]
    assert {node for _, node, each in world.notices if each.kind is Kind.OWNERSHIP_SOUGHT} == {first}


def test_cold_start_prefers_last_owner() -> None:
    world = running()
    world.command(A, bring_in_service(B))
    world.run(3_000)
    world.power_off(A)
    world.power_off(B)
    world.run(5_000)
    world.boot(A)
    world.run(5_000)
    assert world.occupied(GROUPWARE) == []  # db-01 waits for the last owner.
    world.boot(B)
    world.run(2_000)
    assert world.in_service(GROUPWARE) == [B]


def test_wait_for_last_owner_ends_after_startup_grace() -> None:
    world = running()
    world.command(A, bring_in_service(B))
    world.run(3_000)
    world.power_off(A)
    world.power_off(B)
    world.boot(A)
    world.run(GRACE_MS - 1_000)
    assert world.occupied(GROUPWARE) == []
    world.run(2_000)
    assert world.in_service(GROUPWARE) == [A]


def test_first_start_of_lone_node_waits_for_startup_grace() -> None:
    world = World(cluster())
    world.start(A)
    world.run(GRACE_MS - 1_000)
    assert world.occupied(GROUPWARE) == []
    world.run(2_000)
    assert world.in_service(GROUPWARE) == [A]


def test_standby_waits_for_slow_probe_of_preferred_node() -> None:
    world = World(cluster())
    world.script.once(A, FS, Action.CHECK, ScriptedResult(Outcome.FAILED, takes_ms=5_000))
    world.start()
    world.run(4_000)
    assert world.occupied(GROUPWARE) == []
    world.run(3_000)
    assert world.in_service(GROUPWARE) == [A]


def test_hung_probe_delays_start_only_until_startup_grace() -> None:
    world = World(cluster(startup_grace_ms=5_000))
    world.script.always(A, FS, Action.CHECK, HANGS)
    world.start()
    world.run(10_000)
    assert world.in_service(GROUPWARE) == [B]


def test_resources_found_running_are_adopted_where_they_run() -> None:
    world = World(cluster())
    world.machines[B].occupied |= set(CHAIN)
    world.machines[B].working |= set(CHAIN)
    world.start()
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [B]
    assert {start.action for _, _, start in world.actions} == {Action.CHECK}
    assert any(notice.kind is Kind.ADOPTED for _, _, notice in world.notices)


@pytest.mark.parametrize("is_restart", [False, True])
def test_resource_without_check_is_assumed_to_run_only_after_an_agent_restart(is_restart: bool) -> None:
    world = World(cluster(groupware(resources=(LINK, UNCHECKED))))
    world.machines[A].occupied.add(LINK.tag)
    world.machines[A].working.add(LINK.tag)
    if is_restart:
        world.start()
        world.run(5_000)
        world.crash(A)
    world.script.once(A, UNCHECKED.tag, Action.CHECK, ScriptedResult(Outcome.UNKNOWN))
    seen = len(world.actions)
    world.start(*([A] if is_restart else []))
    world.run(20_000)
    restored = [start.tag for _, _, start in world.actions[seen:] if start.action is Action.RESTORE]
    assert restored == ([] if is_restart else [UNCHECKED.tag])
    assert world.in_service(GROUPWARE) == [A]


def test_partly_running_hierarchy_is_completed_on_same_node() -> None:
    world = World(cluster())
    world.machines[B].occupied |= set(CHAIN[:2])
    world.machines[B].working |= set(CHAIN[:2])
    world.start()
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [B]
    restored = [start.tag for _, _, start in world.actions if start.action is Action.RESTORE]
    assert restored == list(CHAIN[2:])


def test_in_service_command_skips_startup_grace() -> None:
    world = World(cluster())
    world.start(A)
    world.run(1_000)
    request = world.command(A, bring_in_service(A))
    world.run(1_000)
    assert world.answers[request].accepted
    assert world.in_service(GROUPWARE) == [A]


# Three nodes


def running_on_three_nodes() -> World:
    return running(groupware(nodes=(A, B, C)), nodes=(A, B, C))


def test_next_node_by_priority_takes_over() -> None:
    world = running_on_three_nodes()
    world.power_off(A)
    world.run(3_000)
    assert world.in_service(GROUPWARE) == [B]
    world.power_off(B)
    world.run(3_000)
    assert world.in_service(GROUPWARE) == [C]


def test_third_node_takes_over_when_first_two_fail_together() -> None:
    world = running_on_three_nodes()
    world.power_off(A)
    world.power_off(B)
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [C]


def test_next_node_takes_over_one_dead_after_after_stalled_candidate() -> None:
    world = running_on_three_nodes()
    world.machines[B].persist_ms = 3_600_000  # db-02 appears eligible, but its disk writes never finish.
    world.power_off(A)
    world.run(3_000)
    assert world.occupied(GROUPWARE) == []
    world.run(3_000)
    assert world.in_service(GROUPWARE) == [C]


def test_failover_skips_node_whose_restore_failed() -> None:
    world = running_on_three_nodes()
    world.script.always(B, FS, Action.RESTORE, FAILS)
    world.power_off(A)
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [C]
    assert world.occupied(GROUPWARE) == [C]


def test_node_waits_for_owner_known_only_through_peer() -> None:
    world = running(groupware(nodes=(A, B, C)), nodes=(A, B, C), startup_grace_ms=1_000)
    for other in (B, C):
        world.machines[other].disk_full = True  # Neither node can take over.
    world.power_off(A)
    world.run(4_000)
    for path in (ENI_0, ENI_1):
        world.network.cut(path, A, C)  # These paths come up late.
    world.boot(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=5_000)
    world.machines[C].disk_full = False
    world.run(1_400)
    world.network.heal()
    # The checkers verify that db-03, which learned of the owner through db-02, starts nothing.
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [A]


def test_only_preferred_node_campaigns_after_initial_rejoin() -> None:
    """Both new nodes must first hear from each other, so they become able to vote at the same moment."""
    world = World(cluster(quorum=Quorum.MAJORITY, arbiter=True))
    for machine in world.machines.values():
        machine.id = f"the machine of {machine.name}"
    world.start()
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], 2 * world.grant_ms)
    assert {node for _, node, each in world.notices if each.kind is Kind.OWNERSHIP_SOUGHT} == {A}
    assert world.node(A).context.authority.register(GROUPWARE).term == 1
