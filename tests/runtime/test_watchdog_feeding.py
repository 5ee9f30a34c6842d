"""Tests that the watchdog resets a node by its self-fence deadline, and never while its lease is valid.

The tests run in virtual time, with a model of the kernel's watchdog device.
"""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor, Future
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from agent.config.schema.watchdog import WatchdogSetup
from agent.core.effects import Kind, Severity
from agent.core.ids import FOREVER, NEVER, Instant
from agent.core.model import Heartbeat
from agent.core.text.phrases import message
from agent.fencing import watchdog
from agent.runtime import self_fencing
from agent.runtime.platform import Platform
from tests.fencing.watchdog_model import WatchdogModel
from tests.support.in_process_agent import read_config, write_config
from tests.support.services import make_conditions
from tests.support.virtual_time import VirtualTime

MARGIN_MS = 100
ROUND_TRIP_MS = 20  # Round-trip time of a heartbeat.
HEARTBEAT_TIMINGS = [
    (250, 2_000),
    (1_250, 10_000),
    (500, 2_000),
    (660, 2_000),
    (1_000, 3_000),
    (250, 1_250),
    (37, 1_037),
]


class InlineExecutor(Executor):
    """An executor that runs each call inline, in place of the watchdog's worker thread."""

    def submit(self, call, /, *args, **keywords):
        done = Future()
        done.set_result(call(*args, **keywords))
        return done


class Owner(WatchdogModel):
    """A simulated host with a watchdog device, whose node owns a hierarchy."""

    def __init__(self, time: VirtualTime, beat: Heartbeat) -> None:
        super().__init__()
        self._time, self.beat, self.self_fence_deadline = time, beat, Instant(0)
        self.timers: self_fencing.SelfFenceTimers
        self.events: list[tuple[object, ...]] = []
        self.watchdog_ms = 0  # The value that is reported to the core.

    def clock(self) -> Instant:
        self.now = round(1_000 * self._time.now_s)
        return Instant(self.now)

    def renew_lease(self, age_ms: int) -> None:
        self.self_fence_deadline = Instant(self.clock() - age_ms + self.beat.dead_after_ms + MARGIN_MS)
        self.timers.set_deadline(self.self_fence_deadline)

    async def run_for(self, ms: int) -> None:
        """Advance `ms` with the fewest steps that the core may take, and assert that no reset occurs."""
        until, step_ms = self.clock() + ms, self.beat.interval_ms * 3 // 2
        while (left_ms := until - self.clock()) > 0:
            await asyncio.sleep(min(left_ms, step_ms) / 1_000)
            assert self.fires_at is None or self.clock() < self.fires_at, "the machine is reset"
            self.timers.set_deadline(self.self_fence_deadline)


Run = Callable[..., Owner]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    def run(
        interval_ms: int,
        dead_after_ms: int,
        scenario: Callable[[Owner], Awaitable[None]],
        rounds_to_s: int = 1,
    ) -> Owner:
        time, config = VirtualTime(1_000), read_config(write_config(tmp_path))
        owner = Owner(time, Heartbeat(interval_ms=interval_ms, dead_after_ms=dead_after_ms))
        owner.rounds_to_s = rounds_to_s
        cluster = replace(config.cluster, heartbeat=owner.beat, takeover_margin_ms=MARGIN_MS)
        config = replace(config, cluster=cluster, watchdog=WatchdogSetup(device=tmp_path / "none"))
        monkeypatch.setattr(watchdog, "ThreadPool", lambda *_: InlineExecutor())
        platform = Platform(open_watchdog=partial(watchdog.Watchdog, opener=owner.open))
        owner.timers = self_fencing.SelfFenceTimers(
            config,
            tmp_path,
            owner.clock,
            make_conditions(),
            platform=platform,
            emit=lambda *event: owner.events.append(event),
        )
        with asyncio.Runner(loop_factory=time.loop) as runner:
            owner.clock()
            owner.watchdog_ms = runner.run(owner.timers.start()).watchdog_ms
            runner.run(scenario(owner))
        return owner

    return run


async def renew_with_lag(owner: Owner, share: float = 1.0) -> None:
    """Renew the lease repeatedly. The peer's heartbeats lag this node's by `share` of an interval."""
    for _ in range(3 * owner.beat.dead_after_ms // owner.beat.interval_ms):
        owner.renew_lease(int(share * owner.beat.interval_ms) + ROUND_TRIP_MS)
        await owner.run_for(owner.beat.interval_ms)


@pytest.mark.parametrize(("interval_ms", "dead_after_ms"), HEARTBEAT_TIMINGS)
def test_watchdog_never_fires_while_peer_renews_lease(run: Run, interval_ms: int, dead_after_ms: int) -> None:
    owner = run(interval_ms, dead_after_ms, renew_with_lag)
    assert owner.opened
    assert not owner.events


def test_device_is_not_opened_if_timings_leave_no_time_to_feed(run: Run) -> None:
    owner = run(250, 1_000, renew_with_lag)
    assert not owner.opened
    assert not owner.watchdog_ms


@pytest.mark.parametrize(
    ("interval_ms", "dead_after_ms", "rounds_to_s"),
    [*((*each, 1) for each in HEARTBEAT_TIMINGS), (1_250, 10_000, 2)],
)
def test_watchdog_meets_deadline_of_oldest_allowed_lease(
    run: Run, interval_ms: int, dead_after_ms: int, rounds_to_s: int
) -> None:
    async def begins(owner: Owner) -> None:
        owner.timers.set_deadline(FOREVER)
        owner.renew_lease(dead_after_ms + MARGIN_MS - owner.watchdog_ms)

    owner = run(interval_ms, dead_after_ms, begins, rounds_to_s)
    assert owner.fires_at <= owner.self_fence_deadline
    assert owner.watchdog_ms <= dead_after_ms + MARGIN_MS - interval_ms - ROUND_TRIP_MS, (
        "each renewal allows it"
    )


@pytest.mark.parametrize("share", [0, 0.25, 0.5, 0.75, 1])
@pytest.mark.parametrize(("interval_ms", "dead_after_ms"), HEARTBEAT_TIMINGS)
def test_after_peer_loss_watchdog_fires_between_lease_end_and_deadline(
    run: Run, interval_ms: int, dead_after_ms: int, share: float
) -> None:
    async def alone(owner: Owner) -> None:
        await renew_with_lag(owner, share)
        await owner.run_for(owner.self_fence_deadline - MARGIN_MS - owner.clock())

    owner = run(interval_ms, dead_after_ms, alone)
    assert owner.self_fence_deadline - MARGIN_MS < owner.fires_at <= owner.self_fence_deadline


def test_background_feeding_stops_when_resource_runs_without_lease(run: Run) -> None:
    async def finding(owner: Owner) -> None:
        owner.timers.set_deadline(FOREVER)
        await asyncio.sleep(5.2)
        assert owner.fires_at > owner.clock()
        owner.timers.set_deadline(NEVER)
        await asyncio.sleep(2)

    owner = run(250, 2_000, finding)
    assert owner.fires_at <= owner.clock()


@pytest.mark.parametrize(
    ("harmless_by", "remembers", "is_disarmed"),
    [(FOREVER, True, True), (FOREVER, False, False), (NEVER, True, False), (None, True, False)],
)
def test_unclean_exit_disarms_watchdog_only_if_known_to_be_idle(
    run: Run, harmless_by: Instant | None, remembers: bool, is_disarmed: bool
) -> None:
    async def ends(owner: Owner) -> None:
        if harmless_by is not None:
            owner.timers.set_deadline(harmless_by, state_known=remembers)
        await owner.timers.close(disarm=False)

    assert (run(250, 2_000, ends).fires_at is None) is is_disarmed


@pytest.mark.parametrize("age_ms", [20, 600, 1_270, 3_300, 5_500])
def test_hung_loop_is_reset_within_last_second_before_deadline(run: Run, age_ms: int) -> None:
    async def renew_and_hang(owner: Owner) -> None:
        owner.renew_lease(age_ms)

    owner = run(1_250, 10_000, renew_and_hang)
    assert owner.self_fence_deadline - 1_000 < owner.fires_at <= owner.self_fence_deadline


def test_repeated_near_misses_are_one_event(run: Run) -> None:
    async def stall(owner: Owner) -> None:
        for _ in range(3):
            owner.renew_lease(0)
            owner._time.now_s += 9
        owner.renew_lease(0)

    text = message("watchdog-near-miss", ms=1_000)
    assert run(1_250, 10_000, stall).events == [(Kind.WATCHDOG_NEAR_MISS, Severity.WARNING, text)]
