"""A drill takes a comm path for down, but never one that a peer needs."""

from __future__ import annotations

from agent.core.events import HeartbeatHeard
from agent.core.ids import later
from tests.comm.world import (
    ENI_0,
    ENI_1,
    QUIET,
    A,
    Agent,
    B,
    clock_ms,
    on_loop,
    pair,
    paths_heard,
    running,
    two_paths,
)
from tests.support.ports import free_port
from tests.support.waiting import until


@on_loop
async def test_a_path_that_a_drill_takes_for_down_counts_again_when_no_other_is_heard() -> None:
    one, other = pair(QUIET)

    def hears_more() -> bool:
        for each in (one, other):
            each.comm._heartbeats.send_everywhere()  # by a clock, a pause of this machine would be a silence
        return len(one.got(HeartbeatHeard)) > 5

    async with running(one, other):
        await until(lambda: paths_heard(one) == paths_heard(other) == {ENI_0, ENI_1})
        for each in (one, other):
            each.comm.deafen(ENI_0, 60_000)
            each.events.clear()
        await until(hears_more)
        assert paths_heard(one) == {ENI_1}
        assert any(isinstance(each, HeartbeatHeard) and each.path == ENI_0 for each in one.events), (
            "the core must know what this node may echo"
        )
        one.comm.deafen(ENI_1, 60_000)
        await until(lambda: hears_more() and paths_heard(one) == {ENI_0, ENI_1})


@on_loop
async def test_a_late_heartbeat_on_the_other_path_does_not_end_it_and_a_quarter_of_dead_after_does() -> None:
    paths, now = two_paths(free_port()), [clock_ms()]
    one, other = (Agent(me, paths, heartbeat=QUIET, clock=lambda: now[0]) for me in (A, B))

    async def counts_after(silent_ms: int) -> bool:
        """Whether a heartbeat on the drill's path does, after so much more silence."""
        now[0] = later(now[0], silent_ms)
        one.events.clear()
        other.comm._heartbeats._send(A, ENI_0, other.comm._heartbeats._sessions[A].opens)
        await until(lambda: ENI_0 in {*paths_heard(one), *(each.path for each in one.uncounted())})
        return ENI_0 in paths_heard(one)

    async with running(one, other):
        await until(lambda: paths_heard(one) == paths_heard(other) == {ENI_0, ENI_1})
        one.comm.deafen(ENI_0, QUIET.dead_after_ms)
        assert not await counts_after(2 * QUIET.interval_ms)
        assert await counts_after(QUIET.dead_after_ms // 4)
