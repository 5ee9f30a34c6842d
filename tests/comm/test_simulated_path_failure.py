"""Tests that a drill can simulate the failure of a comm path, but never of the last working path to a
peer.
"""

from agent.core.events import HeartbeatHeard
from agent.core.ids import later
from tests.comm.harness import (
    ENI_0,
    ENI_1,
    QUIET,
    A,
    Agent,
    B,
    clock_ms,
    live_paths,
    on_loop,
    pair,
    running,
    two_paths,
)
from tests.support.ports import free_port
from tests.support.waiting import until


@on_loop
async def test_suppressed_path_is_used_again_when_no_other_path_works() -> None:
    one, other = pair(QUIET)

    def hears_more() -> bool:
        for each in (one, other):
            # Send explicitly, because with timed heartbeats a host stall would look like silence.
            each.comm._heartbeats.send_to_all()
        return len(one.received(HeartbeatHeard)) > 5

    async with running(one, other):
        await until(lambda: live_paths(one) == live_paths(other) == {ENI_0, ENI_1})
        for each in (one, other):
            each.comm.simulate_path_failure(ENI_0, 60_000)
            each.events.clear()
        await until(hears_more)
        assert live_paths(one) == {ENI_1}
        assert any(isinstance(each, HeartbeatHeard) and each.path == ENI_0 for each in one.events), (
            "the core must know what this node may echo"
        )
        one.comm.simulate_path_failure(ENI_1, 60_000)
        await until(lambda: hears_more() and live_paths(one) == {ENI_0, ENI_1})


@on_loop
async def test_suppressed_path_resumes_only_after_silence_of_quarter_dead_after() -> None:
    paths, now = two_paths(free_port()), [clock_ms()]
    one, other = (Agent(me, paths, heartbeat=QUIET, clock=lambda: now[0]) for me in (A, B))

    async def counts_after(silent_ms: int) -> bool:
        """Advance the clock by `silent_ms` and return whether a heartbeat on the suppressed path is
        accepted.
        """
        now[0] = later(now[0], silent_ms)
        one.events.clear()
        other.comm._heartbeats._send(A, ENI_0, other.comm._heartbeats._sessions[A].wire_version)
        await until(lambda: ENI_0 in {*live_paths(one), *(each.path for each in one.unaccepted_heartbeats())})
        return ENI_0 in live_paths(one)

    async with running(one, other):
        await until(lambda: live_paths(one) == live_paths(other) == {ENI_0, ENI_1})
        one.comm.simulate_path_failure(ENI_0, QUIET.dead_after_ms)
        assert not await counts_after(2 * QUIET.interval_ms)
        assert await counts_after(QUIET.dead_after_ms // 4)
