"""Tests of peer failure detection: comm path failures, timeouts, goodbyes, local pauses and agent
restarts.
"""

import pytest

from agent.core.effects import Kind
from agent.core.enums import Action, PathState, PeerStanding
from agent.core.ids import NodeId, PathId
from tests.core.queries import step_count
from tests.core.reference import CHAIN, ENI_0, ENI_1, GROUPWARE, A, B, cluster, running
from tests.simulated.script import FAILS, HANGS, ScriptedResult
from tests.simulated.world import World

DEAD_AFTER_MS = 2_000


def peer_status(world: World, node: NodeId, peer: NodeId) -> PeerStanding:
    return world.node(node).state.peers[peer].standing


def notice_times(world: World, node: NodeId, kind: Kind) -> list[int]:
    return [at for at, teller, notice in world.notices if teller == node and notice.kind is kind]


@pytest.mark.parametrize("cut", [ENI_0, ENI_1])
def test_one_working_path_keeps_peer_alive(cut: PathId) -> None:
    world = running()
    world.network.cut(cut, A, B)
    world.network.cut(cut, B, A)
    world.run(60_000)
    assert peer_status(world, B, A) is PeerStanding.ALIVE
    assert world.node(B).state.peers[A].paths[cut].state is PathState.DOWN
    assert len(notice_times(world, B, Kind.PATH_DOWN)) == 1
    assert world.in_service(GROUPWARE) == [A]


def test_peer_is_lost_exactly_dead_after_since_last_heartbeat() -> None:
    world = running()
    last = max(path.heard_at for path in world.node(B).state.peers[A].paths.values())
    world.power_off(A)
    world.run(DEAD_AFTER_MS * 2)
    assert [world.machines[B].clock(at) for at in notice_times(world, B, Kind.PEER_LOST)] == [
        last + DEAD_AFTER_MS
    ]


def test_one_way_cut_marks_path_down_on_both_nodes() -> None:
    world = running()
    world.network.cut(ENI_0, A, B)
    world.run(DEAD_AFTER_MS * 3)
    for node, peer in ((A, B), (B, A)):
        paths = world.node(node).state.peers[peer].paths
        assert (paths[ENI_0].state, paths[ENI_1].state) == (PathState.DOWN, PathState.UP)


def test_healed_path_is_marked_up_again() -> None:
    world = running()
    world.network.cut(ENI_0, A, B)
    world.run(DEAD_AFTER_MS * 3)
    world.network.heal()
    world.run(1_000)
    assert world.node(B).state.peers[A].paths[ENI_0].state is PathState.UP
    assert (
        len(notice_times(world, B, Kind.PATH_UP)) == 3
    )  # Once for each path at the start, and once after healing.


def test_peer_that_said_goodbye_is_never_declared_lost() -> None:
    world = running()
    world.stop(A)
    world.run(10)
    assert peer_status(world, B, A) is PeerStanding.LEFT
    world.run(60_000)
    assert peer_status(world, B, A) is PeerStanding.LEFT
    assert world.in_service(GROUPWARE) == [A]  # The resources keep running on db-01 only.


def test_peer_is_alive_again_after_clean_restart() -> None:
    world = running()
    world.stop(A)
    world.run(5_000)
    world.start(A)
    world.run(1_000)
    assert peer_status(world, B, A) is PeerStanding.ALIVE


def test_report_of_restarted_peer_is_accepted_despite_lower_revision() -> None:
    world = running()
    world.crash(A)
    world.run(500)
    world.start(A)
    world.run(1_000)
    heard = world.node(B).state.peers[A].report
    assert heard == world.node(A).state.published
    assert heard is not None


def test_new_incarnation_discards_previous_report() -> None:
    world = running()
    world.crash(B)
    world.run(500)
    world.script.always(B, CHAIN[0], Action.CHECK, HANGS)
    world.start(B)
    world.run(1_000)
    report = world.node(A).context.peer_report(B, GROUPWARE)
    assert report is None or not report.eligible  # The new agent is still probing.


def test_local_pause_does_not_mark_peer_lost() -> None:
    world = running()
    world.pause(B, 1_900)
    world.run(1_950)
    assert notice_times(world, B, Kind.PAUSED)
    world.run(5_000)
    assert not notice_times(world, B, Kind.PEER_LOST)
    assert world.in_service(GROUPWARE) == [A]


def test_peer_timeout_restarts_after_local_pause() -> None:
    world = running()
    world.run(100)
    world.pause(B, 10_000)
    world.power_off(A)
    world.run(10_000)
    woke = world.now
    world.run(1_500)
    assert not notice_times(world, B, Kind.PEER_LOST)
    assert world.run_until(lambda: bool(notice_times(world, B, Kind.PEER_LOST)), within_ms=1_000)
    assert notice_times(world, B, Kind.PEER_LOST)[0] <= woke + DEAD_AFTER_MS + 250


def test_node_waiting_for_retry_does_not_busy_loop() -> None:
    world = running()
    world.break_resource(A, CHAIN[1])
    world.script.always(A, CHAIN[1], Action.RECOVER, FAILS)
    world.power_off(B)  # Without a failover target, db-01 waits for its next retry.
    world.run(20_000)
    seen = step_count(world, A)
    world.run(5_000)
    assert step_count(world, A) - seen <= 40


def test_slow_restore_causes_no_extra_steps() -> None:
    world = World(cluster())
    world.script.always(A, CHAIN[0], Action.RESTORE, ScriptedResult(takes_ms=20_000))
    world.start()
    world.run(1_000)
    seen = step_count(world, A)
    world.run(10_000)
    assert step_count(world, A) - seen <= 10 * 13  # Each second has 8 heartbeats and at most 5 ticks.
