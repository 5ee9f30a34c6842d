"""A relay in mode async, in virtual time: no slow target seems to hang, and a quick one holds nobody up."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from recovery_kits.mirror.relay import behind
from recovery_kits.mirror.relay.backlog import Bound, WriteRecord
from tests.virtual_time import VirtualTime

MB = 1 << 20
PATIENCE_S = 1.0  # of the balanced preset, for a leg that is copied to
DEFAULT = Bound(64 * MB, 5_000)
_HEAD, _REPLY = struct.Struct(">IHHQQI"), struct.Struct(">IIQ")

Cost = Callable[[float, int], float]  # the seconds that an epoch takes, by its time and its bytes


def disk(mb_per_s: float, flush_s: float = 0.01) -> Cost:
    return lambda _now_s, size_bytes: flush_s + size_bytes / MB / mb_per_s


@dataclass(frozen=True)
class Load:
    """Writes of one kind, one after the other."""

    until_s: float
    size_bytes: int = 256 << 10
    durable: bool = False
    pause_s: float = 0.0


def commits(until_s: float, pause_s: float = 0.003) -> Load:
    return Load(until_s, 4_096, durable=True, pause_s=pause_s)


class Target:
    """All its time goes into flushes."""

    def __init__(self, clock: VirtualTime, cost: Cost) -> None:
        self._clock, self._cost = clock, cost
        self.durable_bytes = self._cached_bytes = 0

    async def send(self, request: bytes) -> None:
        _, _, command, _, _, length = _HEAD.unpack_from(request)
        self._cached_bytes += length
        if command == behind.Command.FLUSH:
            await asyncio.sleep(self._cost(self._clock.now_s, self._cached_bytes))
            self.durable_bytes, self._cached_bytes = self.durable_bytes + self._cached_bytes, 0

    async def exactly(self, _length: int) -> bytes:
        return _REPLY.pack(0x67446698, 0, 0)


class Kernel:
    """Has each load until its time, and then lets go."""

    def __init__(self, clock: VirtualTime, target: Target, loads: tuple[Load, ...]) -> None:
        self._clock, self._target, self._loads, self._load = clock, target, loads, loads[0]
        self._asked_s = 0.0
        self.answered_bytes = self.most_ahead_bytes = 0
        self.longest_wait_s = dict.fromkeys(loads, 0.0)

    async def exactly(self, length: int) -> bytes:
        if length != _HEAD.size:
            return bytes(length)
        if self._load.pause_s:
            await asyncio.sleep(self._load.pause_s)
        self._asked_s = self._clock.now_s
        if not (left := [each for each in self._loads if self._asked_s < each.until_s]):
            return _HEAD.pack(0x25609513, 0, behind.Command.DISCONNECT, 0, 0, 0)
        self._load = left[0]
        return _HEAD.pack(0x25609513, self._load.durable, behind.Command.WRITE, 0, 0, self._load.size_bytes)

    async def send(self, _reply: bytes) -> None:
        waits, load = self.longest_wait_s, self._load
        waits[load] = max(waits[load], self._clock.now_s - self._asked_s)
        self.answered_bytes += load.size_bytes
        self.most_ahead_bytes = max(self.most_ahead_bytes, self.answered_bytes - self._target.durable_bytes)


Run = Callable[..., Kernel]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    def run(cost: Cost, *loads: Load, bound: Bound = DEFAULT) -> Kernel:
        clock = VirtualTime()
        target = Target(clock, cost)
        kernel = Kernel(clock, target, loads)
        monkeypatch.setattr(behind, "clock_ms", lambda: round(1_000 * clock.now_s))
        record = WriteRecord(tmp_path / "record", MB)
        relay = behind.Behind(kernel, target, bound, record=record, report=tmp_path / "report")
        with asyncio.Runner(loop_factory=clock.loop) as runner:
            assert runner.run(relay.carry()) == ""
        assert target.durable_bytes == kernel.answered_bytes
        assert kernel.most_ahead_bytes <= bound.most_bytes
        return kernel

    return run


@pytest.mark.parametrize("bound", [DEFAULT, Bound(MB, 100), Bound(64 * MB, 100), Bound(256 * MB, 60_000)])
@pytest.mark.parametrize("mb_per_s", [2, 8, 30])
def test_a_slow_target_slows_a_copy_down_to_its_pace_and_never_stops_it(
    run: Run, bound: Bound, mb_per_s: int
) -> None:
    kernel = run(disk(mb_per_s), copy := Load(8), bound=bound)
    assert kernel.longest_wait_s[copy] < PATIENCE_S
    if bound.most_bytes > MB:  # else its flushes take most of the time
        assert kernel.answered_bytes > 0.8 * 8 * mb_per_s * MB


@pytest.mark.parametrize(
    ("cost", "copy_s"), [(disk(8), 3), (disk(20), 10), (disk(125), 1), (disk(125), 0), (disk(125, 0.07), 0)]
)
def test_nor_does_it_stop_a_database_that_commits_more_often_than_it_flushes(
    run: Run, cost: Cost, copy_s: int
) -> None:
    kernel = run(cost, Load(copy_s, 128 << 10), commits(copy_s + 15))
    assert max(kernel.longest_wait_s.values()) < PATIENCE_S


def test_a_target_that_is_far_away_keeps_its_rate(run: Run) -> None:
    assert run(disk(125, flush_s=0.3), Load(10)).answered_bytes > 10 * 18 * MB


@pytest.mark.parametrize(("flush_s", "mb_per_s"), [(0.45, 12), (0.6, 9), (0.8, 6)])
def test_so_does_one_whose_flush_alone_takes_as_long_as_an_epoch_should(
    run: Run, flush_s: float, mb_per_s: int
) -> None:
    superblock = commits(3.5, pause_s=1)  # md writes it and the bitmap before it copies
    kernel = run(disk(125, flush_s), superblock, Load(34))
    assert kernel.answered_bytes > 30 * mb_per_s * MB
    assert max(kernel.longest_wait_s.values()) < PATIENCE_S


def test_a_first_flush_that_paused_doesnt_make_the_epochs_of_a_slow_target_long(run: Run) -> None:
    def pausing(now_s: float, size_bytes: int) -> float:
        return disk(2)(now_s, size_bytes) + 0.9 * (now_s < 0.5)

    assert run(pausing, commits(0.5, pause_s=0.4), copy := Load(30)).longest_wait_s[copy] < PATIENCE_S


def test_a_quick_target_may_be_behind_by_the_whole_bound(run: Run) -> None:
    assert run(disk(125), commits(2, pause_s=0.1), Load(4)).most_ahead_bytes > 63 * MB


@pytest.mark.parametrize("then", [Load(16, 128 << 10, pause_s=0.06), commits(16, pause_s=0.02)])
def test_no_write_waits_for_a_quick_target_that_pauses(run: Run, then: Load) -> None:
    def pausing(now_s: float, size_bytes: int) -> float:
        return disk(125)(now_s, size_bytes) + (13 - now_s if 10 <= now_s < 13 else 0)

    assert run(pausing, Load(1), commits(10, pause_s=0.1), then).longest_wait_s[then] == 0
