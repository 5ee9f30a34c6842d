"""Tests of a clean host shutdown, in which a hierarchy either moves to another node or waits for the host."""

import pytest

from agent.core.effects import Kind
from agent.core.enums import Action, OnShutdown
from agent.core.ids import NodeId
from agent.core.text.phrases import message
from tests.core.queries import notices_of_kind
from tests.core.reference import (
    CHAIN,
    CYDE,
    GROUPWARE,
    A,
    B,
    bring_in_service,
    groupware,
    running,
    take_out_of_service,
)
from tests.simulated.script import FAILS
from tests.simulated.world import World


def action_order(world: World, node: NodeId, action: Action) -> list[str]:
    return [start.tag for _, at, start in world.actions if at == node and start.action is action]


def running_with_stop_policy() -> World:
    """Return a cluster in service on db-01, whose hierarchy stops instead of moving when its host shuts
    down.
    """
    return running(groupware(on_shutdown=OnShutdown.STOP))


def test_shutdown_switches_over_before_host_is_off() -> None:
    world = running()
    world.depart(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=1_000)
    assert action_order(world, A, Action.REMOVE) == list(reversed(CHAIN))
    assert any(each.kind is Kind.DEPARTING for _, _, each in world.notices)
    world.stop(A)
    world.run(2_000)
    world.power_off(A)
    world.run(10_000)
    assert world.in_service(GROUPWARE) == [B]
    world.boot(A)
    world.run(10_000)
    assert world.in_service(GROUPWARE) == [B]


def test_shutdown_with_stop_policy_announces_a_stop_and_no_move() -> None:
    world = running_with_stop_policy()
    world.depart(A)
    (notice,) = notices_of_kind(world, Kind.MOVE_BEGUN)
    assert notice.phrase == message("move-out", why=message("machine-stops-and-returns"))


@pytest.mark.parametrize(
    ("build", "why"), [(running, "node-leaves"), (running_with_stop_policy, "node-leaves-and-returns")]
)
def test_leave_is_not_announced_as_a_shutdown(build, why) -> None:
    world = build()
    world.depart(A, revocable=True)
    (departure,) = notices_of_kind(world, Kind.DEPARTING)
    (move,) = notices_of_kind(world, Kind.MOVE_BEGUN)
    assert departure.phrase == message("leave-begun")
    assert move.phrase["why"] == message(why)


def test_shutdown_without_peer_stops_in_order_and_restarts_after_boot() -> None:
    world = running()
    world.power_off(B)
    world.run(5_000)
    world.shut_down(A)
    assert action_order(world, A, Action.REMOVE) == list(reversed(CHAIN))
    world.boot(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=60_000)


def test_stop_policy_stops_in_order_without_takeover() -> None:
    world = running_with_stop_policy()
    world.shut_down(A)
    assert action_order(world, A, Action.REMOVE) == list(reversed(CHAIN))
    world.run(20_000)
    assert world.occupied(GROUPWARE) == []
    world.boot(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=10_000)


def test_stop_policy_prevents_takeover_by_rebooted_peer() -> None:
    world = running_with_stop_policy()
    world.shut_down(A)
    world.power_off(B)
    world.run(1_000)
    world.boot(B)
    world.run(20_000)
    assert world.occupied(GROUPWARE) == []


def test_stop_policy_allows_takeover_with_owner_is_off() -> None:
    world = running_with_stop_policy()
    world.shut_down(A)
    world.command(B, bring_in_service(B))
    world.run(1_000)
    assert world.occupied(GROUPWARE) == []
    world.command(B, type(bring_in_service())(hierarchy=GROUPWARE, owner_is_off=A))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=5_000)


def test_node_shutting_down_accepts_no_switchover_or_failover() -> None:
    world = running()
    world.depart(B)
    world.run(500)  # Let the peer learn of the shutdown.
    request = world.command(A, bring_in_service(B))
    world.run(500)
    assert not world.answers[request].accepted
    assert world.answers[request].text == (
        "db-02 cannot take over groupware: the host is shutting down or has left (`kage leave`). "
        "If it stays "
        "up, run on that host: systemctl restart kagemusha"
    )
    world.power_off(A)
    world.run(20_000)
    assert world.occupied(GROUPWARE) == []


def test_shutdown_during_takeover_removes_started_resources() -> None:
    world = running()
    world.power_off(A)
    assert world.run_until(lambda: world.occupied(GROUPWARE) == [B], within_ms=10_000)
    world.depart(B)  # Its restores are still in progress.
    world.run(2_000)
    assert world.occupied(GROUPWARE) == []
    assert action_order(world, B, Action.REMOVE)[-1] == CHAIN[0]


def test_shutdown_completes_pending_out_of_service_command() -> None:
    world = running_with_stop_policy()
    world.command(A, take_out_of_service())
    world.depart(A)
    world.run(2_000)
    assert world.occupied(GROUPWARE) == []
    assert world.node(B).context.authority.register(GROUPWARE).held


def test_failed_successor_does_not_fail_back_to_node_shutting_down() -> None:
    world = running()
    world.script.always(B, CYDE, Action.RESTORE, FAILS)
    world.depart(A)
    world.run(5_000)
    assert A not in world.occupied(GROUPWARE)
    assert action_order(world, A, Action.RESTORE) == list(
        CHAIN
    )  # These are only the restores of the first start.


def test_agent_restart_after_aborted_shutdown_restores_hierarchy() -> None:
    world = running_with_stop_policy()
    world.depart(A)
    world.run(2_000)
    world.stop(A)
    world.run(3_000)
    world.start(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=10_000)


@pytest.mark.parametrize("on_shutdown", OnShutdown)
def test_repeated_shutdown_announcement_is_idempotent(on_shutdown: OnShutdown) -> None:
    world = running(groupware(on_shutdown=on_shutdown))
    world.depart(A)
    world.depart(A)
    world.run(2_000)
    world.depart(A)
    world.run(2_000)
    assert action_order(world, A, Action.REMOVE) == list(reversed(CHAIN))
