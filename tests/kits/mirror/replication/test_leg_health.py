"""Tests for how `LegHealth` measures the time for which a leg has been unresponsive."""

from types import SimpleNamespace
from typing import cast

from agent.core.ids import Instant
from recovery_kits.mirror.nbd.io_stats import IoCounters
from recovery_kits.mirror.replication.leg_health import LegHealth
from recovery_kits.mirror.replication.link import Link
from recovery_kits.mirror.spec import MirrorSpec

DEAD_AFTER_MS, KERNEL_TIMEOUT_MS, POLL_INTERVAL_MS = 10_000, 4_000, 200


class Leg:
    """A `LegHealth` under test, with simulated I/O counters and a simulated link state."""

    def __init__(self) -> None:
        place = SimpleNamespace(dead_after_ms=DEAD_AFTER_MS, slow_after_ms=100, drops_slow=False)
        self._health = LegHealth(cast(MirrorSpec, place), lambda: None)
        self.now, self.waiting, self.done, self.dead = Instant(1_000_000), 0, 0, False

    def advance_ms(self, ms: int, *, completions_per_poll: int = 0) -> int:
        """Poll the leg for `ms`, and return how many milliseconds it has been unresponsive at the end."""
        for _ in range(0, ms, POLL_INTERVAL_MS):
            self.now, self.done = Instant(self.now + POLL_INTERVAL_MS), self.done + completions_per_poll
            self.poll()
        return self._health.stalled_ms

    def attached(self) -> None:
        """Simulate attaching a new NBD device, which has not completed any request yet."""
        self._health.record_attach()
        self.done = 0

    def poll(self) -> int:
        """Poll the leg once at the current time, and return how many milliseconds it has been
        unresponsive.
        """
        link = SimpleNamespace(
            io_counters=lambda: IoCounters(self.waiting, self.done), dead=self.dead, events_complete=True
        )
        self._health.update(self.now, cast(Link, link), in_sync=True, excluded=False)
        return self._health.stalled_ms


def test_outage_from_stuck_flush_is_measured_from_last_completion() -> None:
    leg = Leg()
    leg.advance_ms(5_000, completions_per_poll=3)
    assert (
        leg.advance_ms(KERNEL_TIMEOUT_MS - POLL_INTERVAL_MS) == 0
    )  # A pending flush does not appear in any counter.
    leg.dead = True
    assert leg.advance_ms(POLL_INTERVAL_MS) == KERNEL_TIMEOUT_MS + 1
    assert leg.advance_ms(DEAD_AFTER_MS - KERNEL_TIMEOUT_MS) == DEAD_AFTER_MS + 1


def test_outage_of_busy_link_starts_when_link_dies() -> None:
    leg = Leg()
    leg.advance_ms(5_000, completions_per_poll=3)
    leg.dead = True
    assert leg.poll() == 1


def test_outage_of_idle_link_is_backdated_by_at_most_kernel_timeout() -> None:
    leg = Leg()
    leg.advance_ms(60_000)
    leg.dead = True
    assert leg.poll() == KERNEL_TIMEOUT_MS + 1


def test_outage_of_newly_attached_device_is_not_backdated() -> None:
    leg = Leg()
    leg.advance_ms(60_000)
    leg.attached()
    leg.dead = True
    assert leg.advance_ms(POLL_INTERVAL_MS) == 1


def test_gap_between_polls_does_not_count_as_outage() -> None:
    leg = Leg()
    leg.advance_ms(5_000, completions_per_poll=3)
    leg.now, leg.dead = Instant(leg.now + 60_000), True
    assert leg.poll() == 1


def test_outage_ends_at_first_completion_and_not_at_reconnect() -> None:
    leg = Leg()
    leg.advance_ms(5_000, completions_per_poll=3)
    leg.dead = True
    leg.advance_ms(1_000)
    leg.dead = False
    assert leg.advance_ms(1_000) == 2_000 + 1
    assert leg.advance_ms(POLL_INTERVAL_MS, completions_per_poll=1) == 0


def test_stuck_write_among_successful_ones_counts_as_one_continuous_outage() -> None:
    leg, outages_ms = Leg(), []
    for _ in range(3):
        leg.advance_ms(DEAD_AFTER_MS // 2, completions_per_poll=3)
        leg.dead = True  # the stuck write has timed out
        outages_ms.append(leg.poll())
        leg.dead = False
    assert outages_ms == [1, DEAD_AFTER_MS // 2 + 1, DEAD_AFTER_MS + 1]


def test_connection_that_dies_long_after_a_reconnect_starts_a_new_outage() -> None:
    leg = Leg()
    for _ in range(2):
        leg.advance_ms(DEAD_AFTER_MS, completions_per_poll=3)
        leg.dead = True
        assert leg.poll() == 1
        leg.dead = False
