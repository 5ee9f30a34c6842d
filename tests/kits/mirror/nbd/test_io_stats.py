"""Tests for deriving a block device's stall time and latency from samples of its kernel I/O counters."""

from __future__ import annotations

from pathlib import Path

import pytest

from agent.core.ids import Instant
from recovery_kits.mirror.nbd.io_stats import Answers, Pace, Stall, answers

LOOK_MS = 200


def test_missing_device_has_zero_counters() -> None:
    assert answers("nbd4711") == Answers(0, 0, 0)


def test_counters_of_real_block_devices_match_sysfs() -> None:
    devices = list(Path("/sys/class/block").iterdir())
    assert devices
    for device in devices:
        fields = [int(field) for field in (device / "stat").read_text().split()]
        found = answers(device.name)
        assert found.done >= fields[0] + fields[4]
        assert found.busy_ms >= fields[9]


def test_stat_file_is_parsed_with_and_without_discard_and_flush_fields(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    device = tmp_path / "vda"
    device.mkdir()
    (device / "stat").write_text("3 0 24 30 4 0 32 70 2 90 100\n")
    (device / "inflight").write_text("       1        1\n")
    monkeypatch.setattr("recovery_kits.mirror.nbd.io_stats.Path", lambda _: tmp_path)
    assert answers("vda") == Answers(waiting=2, done=7, busy_ms=90)
    (device / "stat").write_text("3 0 24 30 4 0 32 70 2 90 100 5 0 40 500 6 600\n")
    assert answers("vda") == Answers(waiting=2, done=18, busy_ms=90)
    (device / "stat").unlink()
    assert answers("vda") == Answers()


def test_stall_measures_time_with_pending_requests_and_no_completion() -> None:
    stall = Stall(longest_gap_ms=500)
    assert stall.look(Instant(1_000), Answers(waiting=3, done=7)) == 0
    assert stall.look(Instant(1_200), Answers(waiting=3, done=7)) == 200
    assert stall.look(Instant(1_400), Answers(waiting=9, done=7)) == 400
    assert stall.look(Instant(1_600), Answers(waiting=9, done=8)) == 0  # One request has completed.
    assert stall.look(Instant(1_800), Answers(waiting=8, done=8)) == 200
    assert stall.look(Instant(2_000), Answers(waiting=0, done=16)) == 0
    assert stall.look(Instant(2_200), Answers(waiting=0, done=16)) == 0  # An idle device is not stalled.


def test_stall_caps_time_between_samples() -> None:
    stall = Stall(longest_gap_ms=500)
    stall.look(Instant(1_000), Answers(waiting=1))
    assert stall.look(Instant(61_000), Answers(waiting=1)) == 500


class Device:
    """Simulated I/O counters of a block device, which a latency tracker samples every `POLL_INTERVAL_MS`."""

    def __init__(self) -> None:
        self.now, self.done, self.busy_ms, self.waiting = Instant(50_000), 1_000, 9_000, 0
        self.pace = Pace(longest_gap_ms=600, slow_after_ms=500)
        self.other_ms: int | None = 1
        self.look()

    def answer(self, each_ms: int, for_ms: int, at_once: int = 1) -> None:
        """Complete a batch of `batch_size` requests every `latency_ms`, for `duration_ms`."""
        for passed_ms in range(LOOK_MS, for_ms + LOOK_MS, LOOK_MS):
            self.now = Instant(self.now + LOOK_MS)
            if passed_ms % each_ms < LOOK_MS:
                self.done, self.busy_ms = self.done + at_once, self.busy_ms + each_ms
            self.look()

    def rest(self, for_ms: int) -> None:
        """Let `duration_ms` pass without any requests."""
        for _ in range(0, for_ms, LOOK_MS):
            self.now = Instant(self.now + LOOK_MS)
            self.look()

    def mean_ms(self) -> int | None:
        return self.pace.ms

    def look(self) -> None:
        self.pace.look(self.now, Answers(self.waiting, self.done, self.busy_ms), self.other_ms)


@pytest.fixture
def device() -> Device:
    return Device()


def test_latency_is_mean_over_five_seconds(device: Device) -> None:
    device.answer(800, 4_800)
    assert device.mean_ms() is None  # Less than five seconds of samples give no result.
    device.answer(800, 4_800)
    assert device.mean_ms() == 800
    device.answer(200, 6_000)
    assert device.mean_ms() == 200


def test_deep_queue_does_not_inflate_latency(device: Device) -> None:
    device.answer(2_000, 20_000, at_once=100)
    assert device.pace.ms == 20


def test_rarely_used_device_is_slow_after_several_slow_requests(device: Device) -> None:
    for _ in range(5):
        device.answer(3_000, 3_000)
        device.rest(6_000)
        assert device.pace.slow_ms == 0
    device.answer(3_000, 3_000)
    assert device.pace.slow_ms == 3_000


def test_single_slow_request_does_not_mark_device_slow(device: Device) -> None:
    device.answer(200, 6_000)
    device.answer(1_800, 1_800)
    device.rest(30_000)
    device.answer(200, 1_000)
    assert device.pace.slow_ms == 0


def test_slow_state_persists_while_idle_and_clears_with_hysteresis(device: Device) -> None:
    device.answer(800, 10_000)
    assert device.pace.slow_ms
    device.rest(120_000)
    assert device.pace.slow_ms
    device.answer(400, 10_000)
    assert device.pace.slow_ms == 400
    device.answer(200, 10_000)
    assert device.pace.slow_ms == 0
    device.answer(400, 10_000)
    assert device.pace.slow_ms == 0


def test_latency_ignores_sampling_gap_and_requests_spanning_it(device: Device) -> None:
    device.answer(200, 6_000)
    device.waiting = 3
    device.now = Instant(device.now + 10_000)  # The host was suspended.
    device.look()
    device.waiting, device.done, device.busy_ms = 0, device.done + 3, device.busy_ms + 10_000
    device.answer(200, 10_000)
    assert device.pace.slow_ms == 0
    assert device.pace.ms == 200


def test_counter_reset_discards_latency_history(device: Device) -> None:
    device.answer(200, 6_000)
    device.done = device.busy_ms = 0
    device.look()
    assert device.pace.ms is None


@pytest.mark.parametrize(("other_ms", "is_slow"), [(0, True), (400, True), (401, False), (None, False)])
def test_device_is_slow_only_relative_to_faster_reference_device(
    device: Device, other_ms: int | None, is_slow: bool
) -> None:
    device.other_ms = other_ms
    device.answer(800, 9_600)
    assert bool(device.pace.slow_ms) is is_slow


def test_number_of_retained_samples_is_bounded(device: Device) -> None:
    device.rest(600_000)
    assert len(device.pace._looks) <= Pace.LONGEST_MS // LOOK_MS + 2
