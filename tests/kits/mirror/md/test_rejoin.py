"""Tests that a returning leg receives every differing chunk or a full resync, however the legs diverged."""

import asyncio
import itertools
from collections.abc import Callable
from dataclasses import replace
from random import Random
from uuid import UUID

import pytest

from recovery_kits.mirror.md import rejoin
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.leg import Leg, read_leg
from recovery_kits.mirror.md.rejoin import FullResync, chunks_to_resync
from recovery_kits.mirror.md.superblock import NoLeg, NoLegKind
from tests.kits.mirror.legs import DEVICES, FAULTY, DiskLeg, Image
from tests.kits.mirror.md_model import CHUNKS, Array, Disk, fresh_disks

ResyncPlanner = Callable[[Leg, Leg | NoLeg], Chunks | FullResync]

SOURCE_LEG = DiskLeg(
    device=DEVICES[0], number=0, roles=[0, FAULTY], events=44, bitmap_events=44, dirty=[1, 2]
)
DETACHED_LEG = DiskLeg(device=DEVICES[1], number=1, roles=[0, 1], events=40, bitmap_events=40, dirty=[2, 9])
DIVERGED_LEG = replace(DETACHED_LEG, roles=[FAULTY, 1], events=57, bitmap_events=57)


def leg(disk: DiskLeg) -> Leg | NoLeg:
    """Parse the image of `disk` with `read_leg`."""
    return asyncio.run(read_leg(Image(disk.image())))


LEG_WITH_THIRD_DISK = replace(DIVERGED_LEG, roles=[FAULTY, 1, 0])


def resync_plan(returning: DiskLeg, source_leg: DiskLeg = SOURCE_LEG) -> Chunks | FullResync:
    """Return the result of `chunks_to_resync` for the `returning` leg and the source's leg."""
    running = leg(source_leg)
    assert isinstance(running, Leg)
    return chunks_to_resync(running, leg(returning))


@pytest.mark.parametrize(
    "returning",
    [DETACHED_LEG, DIVERGED_LEG, replace(DIVERGED_LEG, cleared=39), replace(DIVERGED_LEG, cleared=37)],
)
def test_resync_covers_dirty_chunks_of_both_bitmaps(returning: DiskLeg) -> None:
    assert resync_plan(returning) == Chunks(((1, 2), (9, 9)))


def test_events_cleared_is_ignored_for_leg_that_never_ran_alone() -> None:
    assert resync_plan(replace(DETACHED_LEG, cleared=20)) == Chunks(((1, 2), (9, 9)))


@pytest.mark.parametrize(
    ("returning", "reason"),
    [
        (
            replace(DETACHED_LEG, array=UUID(int=7)),
            "the returning leg belongs to array 00000000-0000-0000-0000-000000000007",
        ),
        (
            replace(DETACHED_LEG, created=1),
            "the returning leg belongs to an array with the same name but a different creation time",
        ),
        (replace(DETACHED_LEG, device=DEVICES[0]), "the returning leg is a clone of the source's leg"),
        (
            replace(DETACHED_LEG, size_sectors=1 << 16),
            "the returning leg has a data size of 33554432 bytes, not 67108864",
        ),
        (replace(DETACHED_LEG, raid_disks=3), "the returning leg belongs to a mirror of 3 legs, not 2"),
        (replace(DETACHED_LEG, roles=[0, FAULTY]), "the returning leg is marked as faulty"),
        (replace(DETACHED_LEG, roles=[1, 0]), "the returning leg and the source's leg both claim slot 0"),
        (
            replace(DETACHED_LEG, features=1 | 8),
            "the returning leg has unsupported md feature flags: BAD_BLOCKS",
        ),
        (replace(DETACHED_LEG, features=1 | 2, events=37), "the source's bitmap was cleared at md event 38"),
        (replace(DETACHED_LEG, features=0), "the returning leg has no usable bitmap: the leg has no bitmap"),
        (
            replace(DETACHED_LEG, bitmap_events=38),
            "the returning leg has no usable bitmap: the bitmap is out of date",
        ),
        (
            replace(DETACHED_LEG, chunk=131072),
            "the returning leg's bitmap has chunks of 131072 bytes, not 65536",
        ),
        (
            replace(DETACHED_LEG, events=37),
            "the source's bitmap was cleared at md event 38, after the returning leg had left at event 37",
        ),
        (LEG_WITH_THIRD_DISK, "a third disk has taken the source's slot"),
        (
            replace(DIVERGED_LEG, cleared=40),
            (
                "the returning leg's bitmap was cleared at md event 40 without the "
                "source, whose bitmap was last cleared at event 38"
            ),
        ),
        (
            replace(DIVERGED_LEG, cleared=36),
            (
                "the legs were written independently; the source's bitmap was cleared at "
                "md event 38, and the returning leg's at event 36"
            ),
        ),
    ],
)
def test_leg_with_unknown_differences_gets_full_resync(returning: DiskLeg, reason: str) -> None:
    full = resync_plan(returning)
    assert isinstance(full, FullResync)
    assert full.reason.startswith(reason)


def test_diverged_target_of_three_way_mirror_gets_full_resync() -> None:
    here = replace(SOURCE_LEG, raid_disks=3, roles=[0, FAULTY, FAULTY])
    source = replace(DIVERGED_LEG, raid_disks=3, roles=[FAULTY, 1, 2])
    assert resync_plan(source, here) == Chunks(((1, 2), (9, 9)))
    full = resync_plan(replace(source, device_flags=1), here)
    assert full == FullResync(
        "the returning leg was resynced from another source, and its bitmap may "
        "not record every chunk that this resync changed"
    )
    followed = replace(source, device_flags=1, roles=[0, 1, 2])
    assert resync_plan(followed, here) == Chunks(((1, 2), (9, 9)))


def test_source_without_bitmap_requires_full_resync() -> None:
    full = resync_plan(DETACHED_LEG, source_leg=replace(SOURCE_LEG, features=0))
    assert full == FullResync("the source has no usable bitmap: the leg has no bitmap")


def test_blank_disk_gets_full_resync() -> None:
    running = leg(SOURCE_LEG)
    assert isinstance(running, Leg)
    blank = asyncio.run(read_leg(Image(bytes(1 << 20))))
    assert chunks_to_resync(running, blank) == FullResync("there is no md superblock")


def test_interrupted_bitmap_resync_continues_from_bitmaps() -> None:
    assert resync_plan(replace(DETACHED_LEG, features=1 | 2 | 128)) == Chunks(((1, 2), (9, 9)))


def test_interrupted_full_resync_needs_both_bitmaps_and_chunks_after_checkpoint() -> None:
    partial = replace(DETACHED_LEG, features=1 | 2, recovery_offset=600 * 128 + 5)
    assert resync_plan(partial) == Chunks(((1, 2), (9, 9), (600, 1023)))


def test_interrupted_full_resync_restarts_if_source_has_bad_blocks() -> None:
    partial = replace(DETACHED_LEG, features=1 | 2, recovery_offset=600 * 128)
    assert isinstance(resync_plan(partial, replace(SOURCE_LEG, features=1 | 8)), FullResync)


class LostChunksError(Exception):
    """A resync would leave a chunk that differs between the replicas."""


class Simulation:
    """A seeded random simulation of two nodes with one disk each, which verifies the resync at every
    rejoin.
    """

    def __init__(self, seed: int, decide: ResyncPlanner) -> None:
        self._random, self._decide = Random(seed), decide
        # The probability that a disk is replaced after a step.
        self._swaps = self._random.choice((0, 0.02, 0.2))
        self._writes, self._fresh = itertools.count(1), fresh_disks()
        self._disks = [next(self._fresh), next(self._fresh)]
        self._retired = list[Disk]()
        self._arrays: dict[int, Array] = {}
        self.partial, self.full = 0, 0
        first = self._disks[0]
        first.slot, first.bits = 0, set(range(CHUNKS))
        self._arrays[0] = Array(first, self._writes)
        self._arrays[0].record_event()

    def run(self, steps: int) -> None:
        """Run `steps` random events. Raise `LostChunksError` if a resync would miss a differing chunk."""
        events = [self._write] * 5 + [self._rejoin] * 3
        events += [
            self._idle,
            self._run_bitmap_daemon,
            self._run_bitmap_daemon,
            self._fail_target,
            self._power_cut,
            self._power_cut_while_becoming_idle,
            self._stop,
            self._start,
            self._start,
        ]
        for _ in range(steps):
            self._random.choice(events)(self._random.randrange(2))
            if self._random.random() < self._swaps:
                self._swap(self._random.randrange(2))

    def _in_use(self, disk: Disk) -> bool:
        return any(disk in array.members + array.resync_targets for array in self._arrays.values())

    def _write(self, node: int) -> None:
        if array := self._arrays.get(node):
            array.write(self._random.randrange(CHUNKS))

    def _idle(self, node: int) -> None:
        if array := self._arrays.get(node):
            array.idle()

    def _run_bitmap_daemon(self, node: int) -> None:
        if array := self._arrays.get(node):
            array.run_bitmap_daemon(bits=self._random.random() < 0.7)

    def _tear(self, array: Array) -> None:
        """Randomly apply a torn write or superblock update, which reaches at most one of the disks."""
        match self._random.randrange(4):
            case 0:
                array.write(self._random.randrange(CHUNKS), reaches=self._random.randrange(2))
            case 1:
                array.idle(reaches=1)
            case 2:
                array.record_event(reaches=1)
            case _:
                pass

    def _fail_target(self, node: int) -> None:
        array = self._arrays.get(node)
        if array and self._disks[1 - node] in array.members + array.resync_targets:
            self._tear(array)
            array.fail_disk(self._disks[1 - node])

    def _power_cut(self, node: int) -> None:
        if array := self._arrays.pop(node, None):
            if self._random.random() < 0.5:
                array.members.reverse()  # Vary the disk that a torn update reaches.
            self._tear(array)

    def _power_cut_while_becoming_idle(self, node: int) -> None:
        if array := self._arrays.pop(node, None):
            self._random.shuffle(array.members)
            array.crash_while_becoming_idle(writes=self._random.randrange(1, 4))

    def _stop(self, node: int) -> None:
        if array := self._arrays.pop(node, None):
            array.idle()

    def _start(self, node: int) -> None:
        disk = self._disks[node]
        if not (self._in_use(disk) or disk.slot is None or disk.recovering):
            self._arrays[node] = Array(disk, self._writes)

    def _swap(self, node: int) -> None:
        if not self._in_use(self._disks[node]):
            self._retired.append(self._disks[node])
            old = self._random.random() < 0.6
            pool = self._retired if old else [next(self._fresh)]
            self._disks[node] = self._random.choice(pool)
            self._retired = [disk for disk in self._retired if disk is not self._disks[node]]

    def _rejoin(self, node: int) -> None:
        if node not in self._arrays:
            self._power_cut(1 - node)
            self._start(node)
        array, disk = self._arrays.get(node), self._disks[1 - node]
        if array is None or not array.degraded or self._in_use(disk):
            return
        [running] = array.members
        blank = NoLeg(NoLegKind.BLANK, "blank")
        todo = self._decide(running.leg(), blank if disk.slot is None else disk.leg())
        if isinstance(todo, FullResync):
            self.full += 1
            disk.device = next(self._fresh).device
            array.renew_bitmap()
            array.start_resync(disk, bitmap_based=False)
            chunks = set(range(CHUNKS))
            # Behave like the release at 7f8967e2, which sets no dirty bits for a full resync.
            if self._random.random() < 0.5:
                array.clear_bits()
        else:
            self.partial += 1
            chunks = {chunk for first, last in todo.ranges for chunk in range(first, last + 1)}
            differing = {chunk for chunk in range(CHUNKS) if disk.data[chunk] != running.data[chunk]}
            if lost := differing - chunks:
                raise LostChunksError(lost)
            assert not array.would_refuse(disk)
            array.bits |= chunks
            running.bits |= chunks
            array.start_resync(disk, bitmap_based=True)
        if self._random.random() < 0.2:
            position = self._random.randrange(CHUNKS)
            array.copy({chunk for chunk in chunks if chunk < position})
            disk.checkpoint = self._random.randint(0, position)
            return
        array.copy(chunks)
        array.finish_resync()
        assert disk.data == running.data


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(start, start + 200) for start in range(0, 1_000, 200)])
def test_random_two_leg_histories_lose_no_chunk(seeds: range) -> None:
    lives = [Simulation(seed, chunks_to_resync) for seed in seeds]
    for seed, life in zip(seeds, lives, strict=True):
        try:
            life.run(120)
        except LostChunksError as lost:
            pytest.fail(f"seed {seed}: {lost}")
    assert sum(life.partial for life in lives) > sum(life.full for life in lives)


def test_simulation_fails_without_bitmap_gap_check(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rejoin, "_bitmap_gap", lambda *_: "")
    with pytest.raises((LostChunksError, AssertionError)):
        run_simulations(range(1_000), chunks_to_resync)


def test_resuming_without_the_checkpoint_loses_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rejoin, "uncopied_chunks", lambda _leg: Chunks())
    with pytest.raises(LostChunksError):
        run_simulations(range(200), chunks_to_resync)


def test_using_only_source_bitmap_like_md_loses_chunks() -> None:
    def running_side_only(running: Leg, returning: Leg | NoLeg) -> Chunks | FullResync:
        whole = chunks_to_resync(running, returning)
        return whole if isinstance(whole, FullResync) or running.bitmap is None else running.bitmap.dirty

    with pytest.raises(LostChunksError):
        run_simulations(range(20), running_side_only)


def run_simulations(seeds: range, decide: ResyncPlanner) -> None:
    """Run one simulation per seed.

    Raise `LostChunksError` if a resync would miss a chunk, or AssertionError if md would reject a re-add.
    """
    for seed in seeds:
        Simulation(seed, decide).run(120)


@pytest.fixture
def pair() -> tuple[Array, Disk]:
    """Return a running array and its second leg, which has just failed."""
    fresh = fresh_disks()
    array, second = Array(next(fresh), itertools.count(1)), next(fresh)
    array.members[0].slot = 0
    array.start_resync(second, bitmap_based=False)
    array.finish_resync()
    array.write(1)
    array.run_bitmap_daemon(bits=True)
    array.fail_disk(second)
    return array, second


def resync_to_new_disk(array: Array, chunks: set[int]) -> Disk:
    """Start a full resync to a new disk as the kit does, with a new bitmap. Copy `chunks` and return the
    disk.
    """
    another = Disk(device=9)
    array.renew_bitmap()
    array.start_resync(another, bitmap_based=False)
    array.copy(chunks)
    return another


def test_leg_partly_replaced_by_another_disk_gets_full_resync(pair: tuple[Array, Disk]) -> None:
    array, second = pair
    array.write(5)
    array.fail_disk(resync_to_new_disk(array, {5}))
    assert isinstance(chunks_to_resync(array.members[0].leg(), second.leg()), FullResync)


def test_diverged_leg_with_high_event_count_still_gets_full_resync(pair: tuple[Array, Disk]) -> None:
    array, second = pair
    array.write(5)
    array.fail_disk(resync_to_new_disk(array, set(range(CHUNKS))))
    apart = Array(second, itertools.count(1_000))
    for _ in range(30):
        apart.write(2)
        apart.idle()
    assert second.events > array.cleared  # This is the only condition that md checks.
    full = chunks_to_resync(array.members[0].leg(), second.leg())
    assert isinstance(full, FullResync)
    assert full.reason.startswith("the legs were written independently")
