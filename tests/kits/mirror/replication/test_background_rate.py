"""Tests that the rate of a background pass follows the speed of the slowest leg."""

import pytest

from agent.core.ids import Instant
from recovery_kits.mirror.nbd.io_stats import IoCounters
from recovery_kits.mirror.replication.background_rate import MAX_BYTES_PER_S, MIN_BYTES_PER_S, BackgroundRate

MIB = 1 << 20
REQUEST_BYTES = 128 << 10
IN_FLIGHT_BYTES = 2 * MIB
FAST = 1_000 * MIB


class Legs:
    """The counters of two legs, which a rate reads once per second."""

    def __init__(self):
        self.rate = BackgroundRate()
        self.counters = {"sdx": IoCounters(), "nbd0": IoCounters()}
        self._now = 0
        self.poll()

    def carry(self, name, size, latency_ms):
        before = self.counters[name]
        requests = -(-size // REQUEST_BYTES)
        self.counters[name] = IoCounters(
            completed=before.completed + requests,
            waited_ms=before.waited_ms + round(requests * latency_ms),
            sectors=before.sectors + size // 512,
        )

    def poll(self):
        self._now += 1_000
        self.rate.update(Instant(self._now), dict(self.counters))
        return self.rate.bytes_per_s

    def run_pass(self, seconds, **speeds):
        """Let md compare at the current rate, and return the rate after each second."""
        rates = []
        for _ in range(seconds):
            size = min(self.rate.bytes_per_s, *speeds.values())
            for name, speed in speeds.items():
                self.carry(name, size, 1_000 * IN_FLIGHT_BYTES / speed)
            rates.append(self.poll())
        return rates


def test_pass_reaches_its_full_rate_within_seconds_on_a_default_volume():
    assert Legs().run_pass(6, sdx=128 * MIB, nbd0=128 * MIB)[3:] == [pytest.approx(MAX_BYTES_PER_S, 0.01)] * 3


@pytest.mark.parametrize("slow_leg", ["sdx", "nbd0"])
@pytest.mark.parametrize("speed", [MIB, 4 * MIB, 32 * MIB])
def test_pass_takes_a_quarter_of_a_slow_leg_and_recovers_with_it(slow_leg, speed):
    legs = Legs()
    speeds = {"sdx": FAST, "nbd0": FAST}
    assert legs.run_pass(10, **speeds)[-1] == MAX_BYTES_PER_S
    assert legs.run_pass(10, **{**speeds, slow_leg: speed}) == [pytest.approx(speed / 4, 0.01)] * 10
    assert legs.run_pass(8, **speeds)[-1] == MAX_BYTES_PER_S


def test_quick_requests_during_a_pause_of_the_pass_do_not_raise_the_rate():
    legs = Legs()
    (rate,) = legs.run_pass(1, sdx=FAST, nbd0=4 * MIB)
    for _ in range(30):
        legs.carry("sdx", 8 * MIB, 0.5)
        legs.carry("nbd0", 8_192, 0.5)
        assert legs.poll() == rate


def test_stall_does_not_end_the_pass():
    legs = Legs()
    legs.carry("nbd0", 4_096, 60_000)
    assert legs.poll() == MIN_BYTES_PER_S
    assert legs.run_pass(9, sdx=FAST, nbd0=FAST)[-1] == MAX_BYTES_PER_S


def test_replaced_or_added_leg_leaves_the_rate_unchanged():
    legs = Legs()
    rate = legs.run_pass(2, sdx=FAST, nbd0=FAST)[-1]
    legs.counters["nbd0"] = IoCounters()
    legs.counters["nbd1"] = IoCounters(completed=5, waited_ms=50_000)
    assert legs.poll() == rate
