"""Tests of the async relay in virtual time: it pipelines commits, and a slow target never appears to hang."""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from recovery_kits.mirror.nbd import protocol
from recovery_kits.mirror.nbd.protocol import DISCONNECT, FLUSH, REPLY, REQUEST, WRITE
from recovery_kits.mirror.relay import write_behind
from recovery_kits.mirror.relay.backlog import LagLimit, WriteRecord
from tests.support.virtual_time import VirtualTime

MB = 1 << 20
DROP_AFTER_S = 1.0  # With the balanced preset, a leg is dropped if it stalls a resync for this long.
DEFAULT = LagLimit(64 * MB, 5_000)


@dataclass(frozen=True)
class Disk:
    """The performance model of the target's disk and of the network path to it."""

    mb_per_s: float = 125
    iops: float = 3_000
    latency_s: float = 0.001
    round_trip_s: float = 0.001
    # The start and end of an interval in which the disk completes nothing.
    pause_s: tuple[float, float] = (0, 0)


@dataclass(frozen=True)
class Workload:
    """Writes of one kind from one writer."""

    until_s: float
    size_bytes: int = 256 << 10
    durable: bool = False
    pause_s: float = 0.0


def commits(until_s: float, pause_s: float = 0.0005) -> Workload:
    return Workload(until_s, 4_096, durable=True, pause_s=pause_s)


class Target:
    """A simulated disk server that replies to each request when the modelled disk would complete it."""

    def __init__(self, clock: VirtualTime, disk: Disk) -> None:
        self._clock, self._disk = clock, disk
        self._free_s = self._done_s = 0.0
        self._replies, self._sent = deque[tuple[float, int, int]](), asyncio.Event()
        self.durable_bytes = 0

    async def send(self, message: bytes) -> None:
        at = 0
        while at < len(message):
            _, _, command, cookie, _, length = REQUEST.unpack_from(message, at)
            at += REQUEST.size + length
            self._execute(command, cookie, length)
        self._sent.set()

    def _execute(self, command: int, cookie: int, length: int) -> None:
        disk = self._disk
        if command == WRITE:
            start_s = max(self._free_s, self._clock.now_s + disk.round_trip_s / 2)
            start_s = disk.pause_s[1] if disk.pause_s[0] <= start_s < disk.pause_s[1] else start_s
            self._free_s = start_s + max(length / MB / disk.mb_per_s, 1 / disk.iops)
            self._done_s = self._free_s + disk.latency_s
        if command == FLUSH:
            self._free_s = self._done_s
        self._replies.append((self._done_s + disk.round_trip_s / 2, cookie, length))

    async def read_exactly(self, _length: int) -> bytes:
        while not self._replies:
            self._sent.clear()
            await self._sent.wait()
        due_s, cookie, durable = self._replies.popleft()
        if due_s > self._clock.now_s:
            await asyncio.sleep(due_s - self._clock.now_s)
        self.durable_bytes += durable
        return REPLY.pack(protocol.REPLY_MAGIC, 0, cookie)


class Kernel:
    """A simulated kernel NBD client that runs each workload until its `until_s`, and then disconnects."""

    def __init__(self, clock: VirtualTime, target: Target, workloads: tuple[Workload, ...]) -> None:
        self._clock, self.target, self._workloads, self._current = clock, target, workloads, workloads[0]
        self._sent_s = 0.0
        self.acknowledged_bytes = self.max_lag_bytes = 0
        self.longest_wait_s = dict.fromkeys(workloads, 0.0)

    async def read_exactly(self, length: int) -> bytes:
        if length != REQUEST.size:
            return bytes(length)
        if self._current.pause_s:
            await asyncio.sleep(self._current.pause_s)
        self._sent_s = self._clock.now_s
        if not (left := [workload for workload in self._workloads if self._sent_s < workload.until_s]):
            return REQUEST.pack(protocol.REQUEST_MAGIC, 0, DISCONNECT, 0, 0, 0)
        self._current = current = left[0]
        return REQUEST.pack(protocol.REQUEST_MAGIC, current.durable, WRITE, 0, 0, current.size_bytes)

    async def send(self, _reply: bytes) -> None:
        waits, current = self.longest_wait_s, self._current
        waits[current] = max(waits[current], self._clock.now_s - self._sent_s)
        self.acknowledged_bytes += current.size_bytes
        self.max_lag_bytes = max(self.max_lag_bytes, self.acknowledged_bytes - self.target.durable_bytes)


Run = Callable[..., Kernel]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    def run(disk: Disk, *workloads: Workload, bound: LagLimit = DEFAULT) -> Kernel:
        clock = VirtualTime()
        target = Target(clock, disk)
        kernel = Kernel(clock, target, workloads)
        monkeypatch.setattr(write_behind, "clock_ms", lambda: round(1_000 * clock.now_s))
        record = WriteRecord(tmp_path / "record", MB)
        relay = write_behind.WriteBehind(kernel, target, bound, record=record, report=tmp_path / "report")
        with asyncio.Runner(loop_factory=clock.loop) as runner:
            assert runner.run(relay.run()) == ""
        assert target.durable_bytes == kernel.acknowledged_bytes
        assert kernel.max_lag_bytes <= bound.max_bytes
        return kernel

    return run


def test_commit_rate_is_limited_by_the_disk_and_not_by_the_round_trip(run: Run) -> None:
    kernel = run(Disk(round_trip_s=0.01), commits(10))
    sustained = (kernel.acknowledged_bytes - kernel.max_lag_bytes) / 4_096 / 10
    assert sustained > 700  # a synchronous mirror would commit 90 times a second


@pytest.mark.parametrize(
    "bound", [DEFAULT, LagLimit(MB, 100), LagLimit(64 * MB, 100), LagLimit(256 * MB, 60_000)]
)
@pytest.mark.parametrize("mb_per_s", [2, 8, 30])
def test_slow_target_throttles_resync_without_stalling_it(run: Run, bound: LagLimit, mb_per_s: int) -> None:
    kernel = run(Disk(mb_per_s), copy := Workload(8), bound=bound)
    assert kernel.longest_wait_s[copy] < DROP_AFTER_S
    assert kernel.acknowledged_bytes > 0.8 * 8 * mb_per_s * MB


@pytest.mark.parametrize(
    ("disk", "copy_s"),
    [(Disk(8, latency_s=0.01), 3), (Disk(20, latency_s=0.01), 10), (Disk(latency_s=0.07), 0), (Disk(), 1)],
)
def test_commits_faster_than_the_target_are_paced_without_a_stall(run: Run, disk: Disk, copy_s: int) -> None:
    kernel = run(disk, Workload(copy_s, 128 << 10), commits(copy_s + 15))
    assert max(kernel.longest_wait_s.values()) < DROP_AFTER_S


def test_small_writes_after_resync_do_not_stall_on_low_iops_target(run: Run) -> None:
    kernel = run(Disk(iops=500), Workload(2), Workload(15, 4_096), Workload(20))
    assert max(kernel.longest_wait_s.values()) < DROP_AFTER_S


@pytest.mark.parametrize("round_trip_s", [0.3, 0.6, 0.8])
def test_distant_target_reaches_the_rate_that_the_bound_allows(run: Run, round_trip_s: float) -> None:
    kernel = run(Disk(round_trip_s=round_trip_s), Workload(10))
    assert kernel.acknowledged_bytes > 10 * 50 * MB
    assert max(kernel.longest_wait_s.values()) < DROP_AFTER_S


def test_fast_target_may_lag_by_the_whole_bound(run: Run) -> None:
    assert run(Disk(), commits(2, pause_s=0.1), Workload(4)).max_lag_bytes > 63 * MB


@pytest.mark.parametrize("then", [Workload(13, 128 << 10, pause_s=0.06), commits(13, pause_s=0.02)])
def test_no_write_waits_while_a_fast_target_pauses(run: Run, then: Workload) -> None:
    kernel = run(Disk(pause_s=(10, 13)), Workload(1), commits(10, pause_s=0.1), then)
    assert kernel.longest_wait_s[then] == 0
