"""Tests of the handover to a node that reaches more of a hierarchy's targets than the owner does."""

from dataclasses import replace

import pytest

from agent.core.effects import Kind
from agent.core.enums import Action, Switchback
from agent.core.events import ReachFound
from agent.core.ids import NodeId
from agent.core.messages import Maintain, Maintenance, ReachabilityReport
from agent.core.policy.moves.reachability import STABLE_LEAD_MS
from agent.core.policy.ownership.explanation import explain
from tests.core.reference import CYDE, FS, GROUPWARE, A, B, C, bring_in_service, groupware, recover, running
from tests.simulated.script import FAILS
from tests.simulated.world import World

HANDOVER_MS = STABLE_LEAD_MS + 1_000
LONG_MS = 3 * STABLE_LEAD_MS
TIMEOUT_MS = 40_000


def report_reach(world: World, node: NodeId, reached: int | None, mark: str = "members") -> None:
    machine = world.machines[node]
    assert machine.agent is not None
    found = ReachabilityReport(reached=reached, asked=3, mark=mark) if reached is not None else None
    world.step(machine, machine.agent, ReachFound(machine.clock(world.now), GROUPWARE, found))


def running_with_reach(reached: dict[NodeId, int | None], **settings: object) -> World:
    """Return a running cluster in which each node has reported the given number of reachable targets."""
    spec = groupware(nodes=tuple(reached), failure_timeout_ms=TIMEOUT_MS, **settings)
    world = running(spec, nodes=tuple(reached))
    for node, count in reached.items():
        report_reach(world, node, count)
    world.run(100)
    return world


def explanation(world: World, node: NodeId) -> str:
    return explain(world.node(node).context, GROUPWARE, world.machines[node].clock(world.now)).text


def test_owner_without_targets_hands_over_after_stable_lead() -> None:
    world = running_with_reach({A: 3, B: 3})
    world.run(LONG_MS)
    assert world.in_service(GROUPWARE) == [A]
    report_reach(world, A, 0)
    world.run(STABLE_LEAD_MS - 500)
    assert world.in_service(GROUPWARE) == [A]
    assert explanation(world, A) == (
        "db-01 owns groupware; db-02 reaches 3 of 3 monitored network targets and db-01 reaches 0: the "
        "hierarchy moves to db-02 if that node keeps reaching more network targets for 5 s"
    )
    world.run(1_500)
    assert world.in_service(GROUPWARE) == [B]
    told = [each.text for _, _, each in world.notices if each.kind is Kind.FAILOVER_BEGUN]
    assert told == [
        "Failing over to db-02. Cause: db-02 reaches 3 of 3 monitored network targets and db-01 reaches 0"
    ]


@pytest.mark.parametrize("left", [2, 0])
def test_target_lost_by_all_nodes_causes_no_handover(left: int) -> None:
    world = running_with_reach({A: 3, B: 3})
    report_reach(world, A, left)
    world.run(2_000)  # The peer notices the failure later.
    report_reach(world, B, left)
    world.run(LONG_MS)
    assert world.in_service(GROUPWARE) == [A]


@pytest.mark.parametrize("unknown", [A, B])
def test_unknown_probe_result_causes_no_handover(unknown: NodeId) -> None:
    world = running_with_reach({A: 0, B: 3})
    report_reach(world, unknown, None)
    world.run(LONG_MS)
    assert world.in_service(GROUPWARE) == [A]


def test_counts_for_different_target_sets_are_not_compared() -> None:
    world = running_with_reach({A: 3, B: 3})
    report_reach(world, A, 0, mark="a list that only this node has")
    world.run(LONG_MS)
    assert world.in_service(GROUPWARE) == [A]


def test_interrupted_lead_restarts_handover_timer() -> None:
    world = running_with_reach({A: 3, B: 3})
    for _ in range(10):
        report_reach(world, A, 0)
        world.run(STABLE_LEAD_MS - 1_000)
        report_reach(world, A, 3)
        world.run(500)
    assert world.in_service(GROUPWARE) == [A]


def test_agent_pause_restarts_handover_timer() -> None:
    world = running_with_reach({A: 0, B: 3})
    world.run(STABLE_LEAD_MS - 1_000)
    world.pause(A, 1_500)  # This is below `dead_after`, so no takeover happens.
    world.run(2_500)
    assert world.in_service(GROUPWARE) == [A]
    world.run(STABLE_LEAD_MS)
    assert world.in_service(GROUPWARE) == [B]


def test_reverse_handover_waits_for_failure_timeout() -> None:
    world = running_with_reach({A: 0, B: 3})
    world.run(HANDOVER_MS)
    assert world.in_service(GROUPWARE) == [B]
    report_reach(world, A, 3)
    report_reach(world, B, 0)
    world.run(TIMEOUT_MS - LONG_MS)
    assert world.in_service(GROUPWARE) == [B]
    assert "does not move because it was moved recently" in explanation(world, B)
    assert "kage switchover groupware --node db-01" in explanation(world, B)
    world.run(LONG_MS + HANDOVER_MS)
    assert world.in_service(GROUPWARE) == [A]


def test_recover_allows_reverse_handover_before_failure_timeout() -> None:
    world = running_with_reach({A: 0, B: 3})
    world.run(HANDOVER_MS)
    report_reach(world, A, 3)
    report_reach(world, B, 0)
    world.run(LONG_MS)
    world.command(B, recover())
    world.run(HANDOVER_MS)
    assert world.in_service(GROUPWARE) == [A]


def test_former_owner_remains_failover_target_after_handover() -> None:
    world = running_with_reach({A: 0, B: 3})
    world.run(HANDOVER_MS)
    world.script.always(B, CYDE, Action.RECOVER, FAILS)
    world.break_resource(B, CYDE, killed=True)
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [A]


def test_switchback_requires_preferred_node_to_reach_as_many_targets() -> None:
    world = running_with_reach({A: 0, B: 3}, switchback=Switchback.AUTOMATIC)
    world.run(TIMEOUT_MS + LONG_MS)
    moves = [each.kind for _, _, each in world.notices if each.kind in (Kind.MOVE_BEGUN, Kind.FAILOVER_BEGUN)]
    assert moves == [Kind.FAILOVER_BEGUN]
    assert world.in_service(GROUPWARE) == [B]
    report_reach(world, A, 3)
    world.run(HANDOVER_MS + 5_000)
    assert world.in_service(GROUPWARE) == [A]


@pytest.mark.parametrize("switchback", Switchback)
def test_flapping_connectivity_causes_only_one_handover(switchback: Switchback) -> None:
    world = running_with_reach({A: 3, B: 3}, switchback=switchback)
    for _ in range(2):
        report_reach(world, A, 0)
        world.run(2 * STABLE_LEAD_MS)
        report_reach(world, A, 3)
        world.run(HANDOVER_MS + 500)
    assert sum(each.kind is Kind.FAILOVER_BEGUN for _, _, each in world.notices) == 1
    assert world.in_service(GROUPWARE) == [B]


def test_switchover_to_node_with_fewer_targets_warns_and_proceeds() -> None:
    world = running_with_reach({A: 3, B: 0})
    request = world.command(A, bring_in_service(B))
    assert (
        "although db-02 reaches 0 of 3 monitored network targets and db-01 reaches 3"
        in world.answers[request].text
    )
    world.run(LONG_MS)
    assert world.in_service(GROUPWARE) == [B]


def test_maintenance_prevents_handover() -> None:
    world = running_with_reach({A: 3, B: 3})
    until_ms = world.now + 2 * LONG_MS
    world.command(A, Maintain(word=Maintenance(hierarchy=GROUPWARE, until_ms=until_ms)))
    report_reach(world, A, 0)
    world.run(LONG_MS)
    assert world.in_service(GROUPWARE) == [A]
    assert "does not move while it is in maintenance" in explanation(world, A)


def test_handover_chooses_node_with_most_targets() -> None:
    world = running_with_reach({A: 0, B: 1, C: 3})
    world.run(HANDOVER_MS)
    assert world.in_service(GROUPWARE) == [C]


def test_failover_chooses_node_with_most_targets() -> None:
    world = running_with_reach({A: 3, B: 0, C: 3})
    world.script.always(A, CYDE, Action.RECOVER, FAILS)
    world.break_resource(A, CYDE, killed=True)
    world.run(3_000)
    assert world.in_service(GROUPWARE) == [C]


def test_handover_skips_ineligible_node() -> None:
    world = running_with_reach({A: 3, B: 3})
    world.script.always(B, FS, Action.RESTORE, FAILS)
    world.command(A, bring_in_service(B))
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [A]
    report_reach(world, A, 0)
    world.run(LONG_MS)
    assert world.in_service(GROUPWARE) == [A]
    assert "db-02 is not eligible to take over" in explanation(world, A)


def test_peer_without_reach_report_receives_no_handover() -> None:
    world = running()
    report_reach(world, A, 0)
    world.run(LONG_MS)
    report = world.node(A).state.published
    assert report is not None
    assert report.hierarchies[0].reach == ReachabilityReport(reached=0, asked=3, mark="members")
    assert replace(report.hierarchies[0], reach=None).yielded is False
    assert world.in_service(GROUPWARE) == [A]
