"""Tests for the duty cycle of a resync's bursts, and for the task that applies it to the array."""

import asyncio
import errno
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import pairwise
from random import Random
from statistics import fmean
from typing import cast

import pytest

from recovery_kits.mirror.md.array import Array
from recovery_kits.mirror.md.sysfs import Traffic
from recovery_kits.mirror.replication import resync_pacer
from recovery_kits.mirror.replication.resync_pacer import DutyCycle, Rates, ResyncPacer
from tests.support.waiting import on_loop, until

# The rates while the resync yields and during a burst.
LARGE_VOLUME = Rates(40e6, 4_000), Rates(600e6, 4_000)
SMALL_VOLUME = Rates(76e6, 1_000), Rates(87e6, 1_000)
SATURATED_VOLUME = Rates(20e6, 16_000), Rates(500e6, 8_000)
IDLE_VOLUME = Rates(600e6, 0), Rates(600e6, 0)
STALLED_VOLUME = Rates(0, 0), Rates(0, 0)


def simulate(cycle: DutyCycle, volume: tuple[Rates, Rates], intervals: int) -> list[bool]:
    """Return the cycle's decisions on a volume whose measurements vary by 20 %."""
    random, bursts = Random(1), list[bool]()
    for _ in range(intervals):
        bursts.append(cycle.burst)
        cycle.record(Rates(*(rate * random.uniform(0.8, 1.2) for rate in volume[cycle.burst])))
    assert (True, True) not in pairwise(bursts)
    return bursts


def test_resync_gets_half_of_the_unused_bandwidth_of_a_large_volume() -> None:
    bursts = simulate(DutyCycle(), LARGE_VOLUME, 1_000)
    assert 270e6 < fmean(LARGE_VOLUME[burst].resync_bytes_per_s for burst in bursts) < 310e6


@pytest.mark.parametrize("volume", [SMALL_VOLUME, IDLE_VOLUME, STALLED_VOLUME])
def test_volume_on_which_bursts_gain_little_is_only_probed(volume: tuple[Rates, Rates]) -> None:
    assert 0 < fmean(simulate(DutyCycle(), volume, 1_000)) < 0.015


def test_application_that_saturates_the_volume_keeps_nine_tenths_of_its_rate() -> None:
    rates = [SATURATED_VOLUME[burst] for burst in simulate(DutyCycle(), SATURATED_VOLUME, 1_000)]
    assert fmean(rate.requests_per_s for rate in rates) > 0.9 * 16_000
    assert fmean(rate.resync_bytes_per_s for rate in rates) > 80e6


@pytest.mark.parametrize(
    ("earlier", "delay"), [(IDLE_VOLUME, 2), (SATURATED_VOLUME, 20), (STALLED_VOLUME, 140)]
)
def test_duty_cycle_follows_a_change_of_the_load(earlier: tuple[Rates, Rates], delay: int) -> None:
    cycle = DutyCycle()
    simulate(cycle, earlier, 1_000)
    assert fmean(simulate(cycle, LARGE_VOLUME, delay + 40)[delay:]) >= 0.35


class PacedArray:
    """A fake array whose counters block during a burst, until the test sets `proceed`."""

    def __init__(self) -> None:
        self.settings: tuple[int | None, bool] = (None, False)
        self.limit, self.resyncing, self.failures = 0, True, 0
        self.proceed, self.lines = asyncio.Event(), list[str]()
        self.pacer = ResyncPacer(cast(Array, self), lambda: self.limit, self.lines.append)

    async def set_speed_limit(self, limit: int | None, *, burst: bool = False) -> None:
        if self.failures:
            self.failures -= 1
            raise OSError(errno.ETIMEDOUT, "no response")
        self.settings = limit, burst

    async def traffic(self) -> Traffic:
        if self.settings[1]:
            await self.proceed.wait()
        return Traffic(0, 0)


@asynccontextmanager
async def during_burst(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[PacedArray]:
    for name in ("SETTLE_S", "MEASURE_S"):
        monkeypatch.setattr(resync_pacer, name, 0.001)
    array = PacedArray()
    async with asyncio.TaskGroup() as group:
        task = group.create_task(array.pacer.run(lambda: array.resyncing))
        await until(lambda: array.settings[1])
        yield array
        task.cancel()


@on_loop
async def test_new_limit_applies_to_a_burst_and_cancellation_ends_it(monkeypatch: pytest.MonkeyPatch) -> None:
    async with during_burst(monkeypatch) as array:
        array.limit = 5_000
        await array.pacer.apply()
        assert array.settings == (5_000, True)
    assert array.settings == (5_000, False)


@on_loop
async def test_failed_end_of_a_burst_is_retried_after_the_resync(monkeypatch: pytest.MonkeyPatch) -> None:
    async with during_burst(monkeypatch) as array:
        array.resyncing, array.failures = False, 3
        array.proceed.set()
        await until(lambda: not array.settings[1])
        assert len(array.lines) == 1
