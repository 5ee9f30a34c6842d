"""Randomized tests of a three-way mirror: a returning leg receives every differing chunk, or a full
resync.
"""

import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from random import Random

import pytest

from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.leg import Leg
from recovery_kits.mirror.md.rejoin import FullResync, chunks_to_resync
from recovery_kits.mirror.md.superblock import NoLeg, NoLegKind
from tests.kits.mirror.md_model import CHUNKS, Array, Disk

ResyncPlanner = Callable[[Leg, Leg | NoLeg], Chunks | FullResync]
LEGS = 3


class LostChunksError(Exception):
    """A resync would leave chunks that differ between the replicas."""


@dataclass(eq=False)
class ThreeWayDisk(Disk):
    """A modelled disk of a mirror with three legs."""

    target: bool = False  # Whether the leg is marked write-mostly, as a target is.

    def leg(self) -> Leg:
        """Return the metadata as `read_leg` would parse it."""
        known = super().leg()
        superblock = replace(known.superblock, raid_disks=LEGS, write_mostly=self.target)
        return replace(known, superblock=superblock)


class ThreeWayArray(Array):
    """A modelled md array with three slots. The bitmap reaches a newly added leg only after a delay."""

    def __init__(self, disk: ThreeWayDisk, writes: Iterator[int]) -> None:
        super().__init__(disk, writes)
        disk.target = False
        self._awaiting_bitmap: Disk | None = None

    @property
    def degraded(self) -> bool:
        """Return whether a leg is missing or is being resynced."""
        return len(self.members) < LEGS

    def start_resync(self, disk: Disk, *, bitmap_based: bool) -> None:
        """Add `disk` to a free slot as the target of a resync."""
        assert isinstance(disk, ThreeWayDisk)
        taken = {member.slot for member in self.members}
        if not bitmap_based:
            disk.number, disk.bits = disk.device, set()
        if disk.slot is None or disk.slot in taken or not bitmap_based:
            disk.slot = min(set(range(LEGS)) - taken)
        disk.bitmap_based, disk.target = bitmap_based, True
        self.resync_targets, self._awaiting_bitmap = [disk], disk
        self.record_event()

    def copy(self, chunks: set[int]) -> None:
        """Copy `chunks` to the target, and clear their dirty bits only if no other leg is missing."""
        [target] = self.resync_targets
        for chunk in chunks:
            target.data[chunk] = self.members[0].data[chunk]
        if len(self.members) + 1 == LEGS:
            self.bits -= chunks
            for disk in [*self.members, target]:
                disk.bits -= chunks

    def ensure_bitmap_written(self) -> None:
        """Write the array's bitmap to the newly added leg.

        The kit does this before the replica joins the in-sync set. md's bitmap daemon would do it a few
        seconds later.
        """
        if self._awaiting_bitmap is not None:
            self._awaiting_bitmap.bits |= self.bits
        self._awaiting_bitmap = None

    def run_bitmap_daemon(self, *, bits: bool) -> None:
        """Run md's bitmap daemon, which also writes the bitmap to a newly added leg."""
        self.ensure_bitmap_written()
        super().run_bitmap_daemon(bits=bits)


class Simulation:
    """A seeded random simulation of writes, failures and rejoins on three nodes.

    `in_sync` is the in-sync set that a majority has agreed on. A node outside it becomes the source only by
    force.
    """

    def __init__(self, seed: int, decide: ResyncPlanner, *, shares: bool = True) -> None:
        self._random, self._decide, self._shares = Random(seed), decide, shares
        self._writes, self._devices = itertools.count(1), itertools.count(LEGS)
        self._disks = [ThreeWayDisk(device) for device in range(LEGS)]
        self._disks[0].slot, self._disks[0].roles = 0, {0: 0}
        self._source = 0
        self._array: ThreeWayArray | None = ThreeWayArray(self._disks[0], self._writes)
        self.in_sync = {0}
        self.full = self.partial = self.forced = 0

    def run(self, steps: int) -> None:
        """Run `steps` random events. Raise `LostChunksError` if a resync would miss a differing chunk."""
        for _ in range(steps):
            self._random.choices(
                (self._use, self._power_cut, self._start, self._rejoin, self._fail_target, self._force),
                weights=(8, 2, 4, 6, 2, 0.3),
            )[0]()

    def _use(self) -> None:
        if self._array is not None:
            for _ in range(self._random.randrange(4)):
                self._array.write(self._random.randrange(CHUNKS))
            if self._random.random() < 0.5:
                self._array.idle()
            if self._random.random() < 0.5:
                self._array.run_bitmap_daemon(bits=self._random.random() < 0.7)

    def _power_cut(self) -> None:
        """Cut the source's power, so that its last write reaches only some of the disks."""
        if self._array is not None:
            self._random.shuffle(self._array.members)
            self._array.write(self._random.randrange(CHUNKS), reaches=self._random.randrange(LEGS))
            self._array = None

    def _start(self) -> None:
        if self._array is None:
            self._promote(self._random.choice(sorted(self.in_sync)))

    def _force(self) -> None:
        node = self._random.randrange(LEGS)
        if self._array is None and self._disks[node].slot is not None and not self._disks[node].recovering:
            self.forced += node not in self.in_sync
            self._promote(node)

    def _promote(self, node: int) -> None:
        self._array, self._source, self.in_sync = ThreeWayArray(self._disks[node], self._writes), node, {node}

    def _fail_target(self) -> None:
        node = self._random.randrange(LEGS)
        if self._array is not None and node != self._source and self._disks[node] in self._array.members:
            self.in_sync -= {node}
            self._array.fail_disk(self._disks[node])

    def _rejoin(self) -> None:
        node, array = self._random.randrange(LEGS), self._array
        if array is None or (disk := self._disks[node]) in array.members:
            return
        running = self._disks[self._source]
        todo = self._decide(running.leg(), NoLeg(NoLegKind.BLANK, "") if disk.slot is None else disk.leg())
        if isinstance(todo, FullResync):
            self.full += 1
            disk.device = next(self._devices)
            array.renew_bitmap()
            array.start_resync(disk, bitmap_based=False)
            chunks = set(range(CHUNKS))
        else:
            self.partial += 1
            chunks = {chunk for first, last in todo.ranges for chunk in range(first, last + 1)}
            if lost := {at for at in range(CHUNKS) if disk.data[at] != running.data[at]} - chunks:
                raise LostChunksError(f"node {node}: {lost}")
            array.bits |= chunks
            for member in array.members:
                member.bits |= chunks
            array.start_resync(disk, bitmap_based=True)
        self._finish(array, node, chunks)

    def _finish(self, array: ThreeWayArray, node: int, chunks: set[int]) -> None:
        """Complete the resync, or randomly interrupt it midway or before the replica joins the in-sync
        set.
        """
        if self._random.random() < 0.2:
            array.copy({chunk for chunk in chunks if self._random.random() < 0.5})
            self._interrupt(array, node)
            return
        array.copy(chunks)
        array.finish_resync()
        if self._random.random() < 0.1:
            self._interrupt(array, node)
            return
        if self._shares:
            array.ensure_bitmap_written()
        self.in_sync |= {node}

    def _interrupt(self, array: ThreeWayArray, node: int) -> None:
        if self._random.random() < 0.5:
            array.fail_disk(self._disks[node])
        else:
            self._array = None  # The source dies.


@pytest.mark.parametrize("seeds", [range(start, start + 200) for start in range(0, 1_000, 200)])
def test_random_three_leg_histories_lose_no_chunk(seeds: range) -> None:
    lives = run_simulations(seeds, chunks_to_resync)
    assert sum(life.partial for life in lives) > sum(life.full for life in lives)
    assert sum(life.forced for life in lives) > 0


def test_joining_in_sync_set_before_bitmap_is_written_loses_chunks() -> None:
    with pytest.raises(LostChunksError):
        run_simulations(range(1_000), chunks_to_resync, shares=False)


def test_trusting_bitmap_of_diverged_target_loses_chunks() -> None:
    def trusting(running: Leg, returning: Leg | NoLeg) -> Chunks | FullResync:
        if isinstance(returning, Leg):
            returning = replace(returning, superblock=replace(returning.superblock, write_mostly=False))
        return chunks_to_resync(running, returning)

    with pytest.raises(LostChunksError):
        run_simulations(range(3_000), trusting)


def run_simulations(seeds: range, decide: ResyncPlanner, *, shares: bool = True) -> list[Simulation]:
    """Run one simulation per seed and return them. Raise `LostChunksError` with the seed of the first
    failure.
    """
    simulations = []
    for seed in seeds:
        simulations.append(Simulation(seed, decide, shares=shares))
        try:
            simulations[-1].run(100)
        except LostChunksError as lost:
            raise LostChunksError(f"seed {seed}: {lost}") from lost
    return simulations
