"""Tests for deriving a block device's stall time and latency from samples of its kernel I/O counters."""

from pathlib import Path

import pytest

from agent.core.ids import Instant
from recovery_kits.mirror.nbd.io_stats import IoCounters, LatencyMonitor, StallTimer, read_io_counters

POLL_INTERVAL_MS = 200


def test_missing_device_has_zero_counters() -> None:
    assert read_io_counters("nbd4711") == IoCounters(0, 0, 0)


def test_counters_of_real_block_devices_match_sysfs() -> None:
    devices = list(Path("/sys/class/block").iterdir())
    assert devices
    for device in devices:
        fields = [int(field) for field in (device / "stat").read_text().split()]
        found = read_io_counters(device.name)
        assert found.completed >= fields[0] + fields[4]
        assert found.busy_ms >= fields[9]


def test_stat_file_is_parsed_with_and_without_discard_and_flush_fields(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    device = tmp_path / "vda"
    device.mkdir()
    (device / "stat").write_text("3 0 24 30 4 0 32 70 2 90 100\n")
    (device / "inflight").write_text("       1        1\n")
    monkeypatch.setattr("recovery_kits.mirror.nbd.io_stats.Path", lambda _: tmp_path)
    assert read_io_counters("vda") == IoCounters(
        in_flight=2, completed=7, busy_ms=90, waited_ms=100, sectors=56
    )
    (device / "stat").write_text("3 0 24 30 4 0 32 70 2 90 100 5 0 40 500 6 600\n")
    assert read_io_counters("vda") == IoCounters(
        in_flight=2, completed=18, busy_ms=90, waited_ms=100, sectors=56
    )
    (device / "stat").unlink()
    assert read_io_counters("vda") == IoCounters()


def test_stall_measures_time_with_pending_requests_and_no_completion() -> None:
    stall = StallTimer(max_gap_ms=500)
    assert stall.update(Instant(1_000), IoCounters(in_flight=3, completed=7)) == 0
    assert stall.update(Instant(1_200), IoCounters(in_flight=3, completed=7)) == 200
    assert stall.update(Instant(1_400), IoCounters(in_flight=9, completed=7)) == 400
    assert (
        stall.update(Instant(1_600), IoCounters(in_flight=9, completed=8)) == 0
    )  # One request has completed.
    assert stall.update(Instant(1_800), IoCounters(in_flight=8, completed=8)) == 200
    assert stall.update(Instant(2_000), IoCounters(in_flight=0, completed=16)) == 0
    assert (
        stall.update(Instant(2_200), IoCounters(in_flight=0, completed=16)) == 0
    )  # An idle device is not stalled.


def test_stall_caps_time_between_samples() -> None:
    stall = StallTimer(max_gap_ms=500)
    stall.update(Instant(1_000), IoCounters(in_flight=1))
    assert stall.update(Instant(61_000), IoCounters(in_flight=1)) == 500


class Device:
    """Simulated I/O counters of a block device, which a latency tracker samples every `POLL_INTERVAL_MS`."""

    def __init__(self) -> None:
        self.now, self.done, self.busy_ms, self.waiting = Instant(50_000), 1_000, 9_000, 0
        self.latency = LatencyMonitor(max_gap_ms=600, slow_after_ms=500)
        self.other_ms: int | None = 1
        self.sample()

    def complete_requests(self, latency_ms: int, duration_ms: int, batch_size: int = 1) -> None:
        """Complete a batch of `batch_size` requests every `latency_ms`, for `duration_ms`."""
        for passed_ms in range(POLL_INTERVAL_MS, duration_ms + POLL_INTERVAL_MS, POLL_INTERVAL_MS):
            self.now = Instant(self.now + POLL_INTERVAL_MS)
            if passed_ms % latency_ms < POLL_INTERVAL_MS:
                self.done, self.busy_ms = self.done + batch_size, self.busy_ms + latency_ms
            self.sample()

    def idle(self, duration_ms: int) -> None:
        """Let `duration_ms` pass without any requests."""
        for _ in range(0, duration_ms, POLL_INTERVAL_MS):
            self.now = Instant(self.now + POLL_INTERVAL_MS)
            self.sample()

    def mean_ms(self) -> int | None:
        return self.latency.mean_ms

    def sample(self) -> None:
        self.latency.update(self.now, IoCounters(self.waiting, self.done, self.busy_ms), self.other_ms)


@pytest.fixture
def device() -> Device:
    return Device()


def test_latency_is_mean_over_five_seconds(device: Device) -> None:
    device.complete_requests(800, 4_800)
    assert device.mean_ms() is None  # Less than five seconds of samples give no result.
    device.complete_requests(800, 4_800)
    assert device.mean_ms() == 800
    device.complete_requests(200, 6_000)
    assert device.mean_ms() == 200


def test_deep_queue_does_not_inflate_latency(device: Device) -> None:
    device.complete_requests(2_000, 20_000, batch_size=100)
    assert device.latency.mean_ms == 20


def test_rarely_used_device_is_slow_after_several_slow_requests(device: Device) -> None:
    for _ in range(5):
        device.complete_requests(3_000, 3_000)
        device.idle(6_000)
        assert device.latency.slow_ms == 0
    device.complete_requests(3_000, 3_000)
    assert device.latency.slow_ms == 3_000


def test_single_slow_request_does_not_mark_device_slow(device: Device) -> None:
    device.complete_requests(200, 6_000)
    device.complete_requests(1_800, 1_800)
    device.idle(30_000)
    device.complete_requests(200, 1_000)
    assert device.latency.slow_ms == 0


def test_slow_state_persists_while_idle_and_clears_with_hysteresis(device: Device) -> None:
    device.complete_requests(800, 10_000)
    assert device.latency.slow_ms
    device.idle(120_000)
    assert device.latency.slow_ms
    device.complete_requests(400, 10_000)
    assert device.latency.slow_ms == 400
    device.complete_requests(200, 10_000)
    assert device.latency.slow_ms == 0
    device.complete_requests(400, 10_000)
    assert device.latency.slow_ms == 0


def test_latency_ignores_sampling_gap_and_requests_spanning_it(device: Device) -> None:
    device.complete_requests(200, 6_000)
    device.waiting = 3
    device.now = Instant(device.now + 10_000)  # The host was suspended.
    device.sample()
    device.waiting, device.done, device.busy_ms = 0, device.done + 3, device.busy_ms + 10_000
    device.complete_requests(200, 10_000)
    assert device.latency.slow_ms == 0
    assert device.latency.mean_ms == 200


def test_counter_reset_discards_latency_history(device: Device) -> None:
    device.complete_requests(200, 6_000)
    device.done = device.busy_ms = 0
    device.sample()
    assert device.latency.mean_ms is None


@pytest.mark.parametrize(("other_ms", "is_slow"), [(0, True), (400, True), (401, False), (None, False)])
def test_device_is_slow_only_relative_to_faster_reference_device(
    device: Device, other_ms: int | None, is_slow: bool
) -> None:
    device.other_ms = other_ms
    device.complete_requests(800, 9_600)
    assert bool(device.latency.slow_ms) is is_slow


def test_number_of_retained_samples_is_bounded(device: Device) -> None:
    device.idle(600_000)
    assert len(device.latency._snapshots) <= LatencyMonitor.MAX_WINDOW_MS // POLL_INTERVAL_MS + 2
