"""An executable model of md RAID 1, covering writes, splits, crashes, torn updates and disk replacements.

The model follows Linux's drivers/md/md.c and md-bitmap.c in the aspects that `chunks_to_resync` depends on:
when dirty bits are set and cleared, when event counters change, and which state is on disk at a crash. The
content of a chunk is represented by the sequence number of its last write.
"""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass, field
from uuid import UUID

from recovery_kits.mirror.md.bitmap import Bitmap, BitmapHeader, is_interrupted_rollback
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.leg import Leg
from recovery_kits.mirror.md.superblock import Feature, Superblock
from tests.kits.mirror.legs import ARRAY, FAULTY

CHUNKS = 16
CHUNK_BYTES = 65536
LEGS = 2


@dataclass(eq=False)
class Disk:
    """The data and md metadata on one modelled disk."""

    device: int
    data: list[int] = field(default_factory=lambda: [0] * CHUNKS)
    slot: int | None = None
    number: int = 0
    roles: dict[int, int] = field(default_factory=dict)
    events: int = 0
    recovering: bool = False
    bitmap_based: bool = False  # Whether the resync is bitmap-based instead of full.
    checkpoint: int = 0  # The first chunk that the unfinished resync has not reached.
    bits: set[int] = field(default_factory=set)
    bitmap_events: int = 0
    cleared: int = 0

    def leg(self) -> Leg:
        """Return the metadata as `read_leg` would parse it. The disk must have been a member of an array."""
        features = Feature.BITMAP
        features |= Feature.RECOVERY_OFFSET if self.recovering else Feature(0)
        features |= Feature.RECOVERY_BITMAP if self.recovering and self.bitmap_based else Feature(0)
        superblock = Superblock(
            array_uuid=ARRAY,
            device_uuid=UUID(int=self.device),
            name="r0",
            features=features,
            created=0,
            events=self.events,
            updated_at_s=0,
            raid_disks=LEGS,
            slot=self.slot,
            faulty=False,
            number=self.number,
            roles=tuple(self.roles.get(number, FAULTY) for number in range(max(self.roles) + 1)),
            write_mostly=False,
            size_bytes=CHUNKS * CHUNK_BYTES,
            data_offset_bytes=1 << 20,
            bitmap_at_bytes=8192,
            recovered_bytes=self.checkpoint * CHUNK_BYTES if self.recovering else None,
            bitmap_space_bytes=4096,
        )
        header = BitmapHeader(
            events=self.bitmap_events,
            events_cleared=self.cleared,
            chunk_bytes=CHUNK_BYTES,
            chunks=CHUNKS,
            daemon_sleep_s=5,
            write_behind=0,
        )
        if self.bitmap_events < self.events and not is_interrupted_rollback(self.bitmap_events, superblock):
            return Leg(superblock, None, "out of date")
        return Leg(superblock, Bitmap(header, Chunks.from_ranges((bit, bit) for bit in self.bits)))


class Array:
    """A modelled md array that runs on one node: its in-memory state and the disks that it can reach."""

    def __init__(self, disk: Disk, writes: Iterator[int]) -> None:
        self.members, self.resync_targets, self._writes = [disk], list[Disk](), writes
        self.events, self.cleared, self.bits = disk.events, disk.cleared, set(disk.bits)
        self._clean, self._can_step_back = True, False
        if disk.bitmap_events < disk.events and disk.leg().bitmap is not None:
            disk.bitmap_events = disk.events  # The kit does this before it assembles the array.
        if disk.bitmap_events < disk.events:  # md logs "forcing full recovery" in this case.
            self.cleared, self.bits = self.events, set(range(CHUNKS))

    @property
    def degraded(self) -> bool:
        """Return whether a leg is missing or is being resynced."""
        return len(self.members) < LEGS

    @property
    def _disks(self) -> list[Disk]:
        return self.members + self.resync_targets

    def write(self, chunk: int, *, reaches: int | None = None) -> None:
        """Set the chunk's dirty bit on every disk, then write the data.

        If `reaches` is given, the write is torn: the data reaches only that many disks.
        """
        self._set_clean(clean=False)
        self.bits.add(chunk)
        version = next(self._writes)
        for disk in self._disks:
            disk.bits.add(chunk)
        for disk in self._disks[:reaches]:
            disk.data[chunk] = version
        if not self.degraded and reaches is None:
            self.cleared = max(self.cleared, self.events)

    def idle(self, *, reaches: int | None = None) -> None:
        """Mark the array as clean, as md does after a period without writes."""
        self._set_clean(clean=True, reaches=reaches)

    def crash_while_becoming_idle(self, *, writes: int) -> None:
        """Complete only the first `writes` of an update: every bitmap header, and then every superblock."""
        self.idle(reaches=0)
        for disk in self._disks[:writes]:
            disk.bitmap_events, disk.cleared = self.events, self.cleared
        self._flush(max(writes - len(self._disks), 0))

    def _set_clean(self, *, clean: bool, reaches: int | None = None) -> None:
        if clean == self._clean:
            return
        self._clean = clean
        if clean and self._can_step_back and not self.degraded:
            self.events, self._can_step_back = self.events - 1, False
        else:
            self.events, self._can_step_back = self.events + 1, not self.degraded
        self._flush(reaches)

    def record_event(self, reaches: int | None = None) -> None:
        """Advance the event counter and write the superblocks, as md does when a member is added or
        removed.
        """
        self.events, self._can_step_back = self.events + 1, False
        self._flush(reaches)

    def _flush(self, reaches: int | None) -> None:
        self.cleared = min(self.cleared, self.events)
        for disk in self._disks[:reaches]:
            disk.bitmap_events, disk.cleared = self.events, self.cleared
        roles = {disk.number: disk.slot for disk in self._disks if disk.slot is not None}
        for disk in self._disks[:reaches]:
            disk.events, disk.roles = self.events, roles
            disk.recovering = disk in self.resync_targets

    def run_bitmap_daemon(self, *, bits: bool) -> None:
        """Run md's bitmap daemon: write `events_cleared`, then clear the dirty bits if `bits` and not
        degraded.
        """
        for disk in self._disks:
            disk.cleared = self.cleared
        if bits and not self.degraded:
            self.bits.clear()
            for disk in self._disks:
                disk.bits.clear()

    def fail_disk(self, disk: Disk) -> None:
        """Fail `disk` and remove it from the array, without updating its own metadata."""
        self.members = [member for member in self.members if member is not disk]
        self.resync_targets = [target for target in self.resync_targets if target is not disk]
        self.record_event()

    def would_refuse(self, disk: Disk) -> bool:
        """Return whether md's own check would reject a re-add of `disk`."""
        return disk.events < self.cleared

    def renew_bitmap(self) -> None:
        """Replace the bitmap with a new one that is entirely dirty, which invalidates the bitmaps of absent
        legs.
        """
        self.record_event()  # Removing the old bitmap is an event of its own.
        self.record_event()
        self.cleared, self.bits = self.events, set(range(CHUNKS))
        for disk in self._disks:
            disk.bits, disk.cleared = set(self.bits), self.cleared

    def clear_bits(self) -> None:
        """Clear a new bitmap's bits, as md does within seconds unless they were set explicitly."""
        self.bits.clear()
        for disk in self._disks:
            disk.bits.clear()

    def start_resync(self, disk: Disk, *, bitmap_based: bool) -> None:
        """Add `disk` as the target of a resync. For a bitmap-based resync, the dirty bits must already be
        set.
        """
        [taken] = self.members
        # mdadm would use the lowest free number; rejoin.py describes the undetected case with four disks.
        if not bitmap_based:
            disk.number = disk.device
        disk.slot, disk.bitmap_based = LEGS - 1 - (taken.slot or 0), bitmap_based
        disk.checkpoint, self.resync_targets = 0, [disk]
        self.record_event()
        disk.bits = set(self.bits)  # md writes its entire bitmap to the new leg.

    def copy(self, chunks: set[int]) -> None:
        """Copy `chunks` to the target and clear their dirty bits, as md does during a resync."""
        [source], [target] = self.members, self.resync_targets
        for chunk in chunks:
            target.data[chunk] = source.data[chunk]
        self.bits -= chunks
        for disk in self._disks:
            disk.bits -= chunks

    def finish_resync(self) -> None:
        """Complete the resync, which makes the target an in-sync member."""
        self.members, self.resync_targets = self.members + self.resync_targets, []
        self.record_event()


def fresh_disks() -> Iterator[Disk]:
    """Return an endless sequence of blank disks, each with a new device id."""
    return (Disk(device) for device in itertools.count(1))
