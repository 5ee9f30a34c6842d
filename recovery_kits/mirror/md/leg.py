"""Read the md superblock and the write-intent bitmap of a leg (a member device of a mirror's array).

Invariants:
- Reads bypass the page cache, which may hold data from before md or another node wrote to the device.
- This module never writes to a device.
"""

import asyncio
import errno
import mmap
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path

from agent.system.blocking import BlockingRunner
from recovery_kits.mirror.md.bitmap import HEADER_BYTES, Bitmap, parse_header
from recovery_kits.mirror.md.blank_space import BlankSpace, parse_note
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.gap_mark import parse_gap_mark
from recovery_kits.mirror.md.generation import GenerationMark, parse_mark
from recovery_kits.mirror.md.host_note import HostNote, parse_host_note
from recovery_kits.mirror.md.superblock import (
    SUPERBLOCK_AT,
    SUPERBLOCK_BYTES,
    Feature,
    NoLeg,
    Superblock,
    parse_superblock,
)

Read = Callable[[int, int], Awaitable[bytes]]
"""An async function that takes `offset` and `length`, both multiples of 4096, and reads from a device.

It returns fewer bytes at the end of the device, and raises OSError on failure.
"""

_BLOCK = 4096
_MAX_READ_BYTES = 1 << 18


@dataclass(frozen=True)
class Leg:
    """The md metadata of one member device of a mirror: its superblock and, if valid, its bitmap."""

    superblock: Superblock
    bitmap: Bitmap | None
    problem: str = ""  # the reason why `bitmap` is None
    gap_slot: int | None = None  # The slot of a leg whose missed writes the bitmap may not cover.
    blank_space: BlankSpace | None = None
    head: bytes = field(default=bytes(SUPERBLOCK_AT), repr=False, compare=False)  # the start of the leg

    @property
    def generation(self) -> GenerationMark:
        """Return the leg's generation mark."""
        return parse_mark(self.head, self.superblock.device_uuid)

    @property
    def host_note(self) -> HostNote:
        """Return the leg's host note."""
        return parse_host_note(self.head, self.superblock.device_uuid)

    @property
    def can_seed(self) -> bool:
        """Return whether the bitmap marks all that a blank disk needs (see blank_space.py)."""
        note, leg = self.blank_space, self.superblock
        return (
            note is not None
            and self.bitmap is not None
            and 0 < note.unused_slots < leg.raid_disks
            and note.events_cleared == self.bitmap.header.events_cleared
            and Feature.BAD_BLOCKS not in leg.features
        )


async def read_leg(read: Read) -> Leg | NoLeg:
    """Read a device's md metadata through `read`. Return NoLeg if it has no valid RAID 1 superblock.

    Invalid content never raises an exception; only errors of `read` propagate.
    """
    head = await read(0, SUPERBLOCK_AT + SUPERBLOCK_BYTES)
    superblock = parse_superblock(head[SUPERBLOCK_AT:])
    if isinstance(superblock, NoLeg):
        return superblock
    bitmap, note = await _read_bitmap(read, superblock), parse_note(head, superblock)
    if isinstance(bitmap, str):
        return Leg(superblock, None, bitmap, blank_space=note, head=head)
    gap_slot = parse_gap_mark(head, superblock, bitmap.header.events_cleared)
    return Leg(superblock, bitmap, gap_slot=gap_slot, blank_space=note, head=head)


def split_offset(offset: int) -> tuple[int, int]:
    """Return the start of the 4 KiB block that contains `offset`, and the position within that block.

    A bitmap can start at any sector. Some kernels from 6.18 on put it into the block of the superblock.
    """
    return offset - offset % _BLOCK, offset % _BLOCK


async def _read_bitmap(read: Read, superblock: Superblock) -> Bitmap | str:
    start = superblock.bitmap_at_bytes
    if start is None:
        return "the leg has no bitmap"
    if start < superblock.end_bytes:
        return f"the superblock specifies an invalid bitmap offset of {start} bytes"
    start, skip = split_offset(start)
    header = parse_header((await read(start, _BLOCK))[skip:], superblock)
    if isinstance(header, str):
        return header
    end, content = skip + HEADER_BYTES + header.bits_bytes, bytearray()
    while len(content) < end:
        wanted = min(_MAX_READ_BYTES, -(-(end - len(content)) // _BLOCK) * _BLOCK)
        piece = await read(start + len(content), wanted)
        if len(piece) != wanted:
            return "the bitmap extends past the end of the device"
        content += piece
    # Parse the header again, because a running array may have rewritten it since the first read.
    newer = parse_header(bytes(content[skip : skip + HEADER_BYTES]), superblock)
    if isinstance(newer, str):
        return newer
    if newer.chunks != header.chunks:
        return "cannot read the write-intent bitmap: it was recreated during the read"
    bits = bytes(content[skip + HEADER_BYTES : end])
    return Bitmap(newer, await asyncio.to_thread(Chunks.from_bits, bits, newer.chunks))


class DeviceReader:
    """A `Read` function for a local block device, which uses O_DIRECT in a worker thread."""

    def __init__(self, device: Path, blocking: BlockingRunner) -> None:
        self._device, self._blocking = device, blocking

    async def __call__(self, offset: int, length: int) -> bytes:
        """Read `length` bytes at `offset`. Raises OSError, or its subclass TimeoutError if the disk hangs."""
        return await self._blocking.run(lambda: read_direct(self._device, offset, length))


def read_head(device: str) -> Leg:
    """Read a leg without its bitmap. Performs blocking disk I/O. Raises OSError."""
    head = read_direct(Path(device), 0, SUPERBLOCK_AT + SUPERBLOCK_BYTES)
    if isinstance(superblock := parse_superblock(head[SUPERBLOCK_AT:]), NoLeg):
        raise OSError(errno.EIO, f"{device}: {superblock.problem}")
    return Leg(superblock, None, head=head)


def read_direct(device: Path, offset: int, length: int) -> bytes:
    """Read from a block device, bypassing the page cache. Performs blocking disk I/O."""
    assert offset % _BLOCK == 0, offset
    assert length % _BLOCK == 0, length
    descriptor = os.open(device, os.O_RDONLY | os.O_DIRECT | os.O_CLOEXEC)
    try:
        with mmap.mmap(-1, length) as buffer:  # O_DIRECT needs aligned memory.
            count = os.preadv(descriptor, [buffer], offset)
            return buffer[:count]
    finally:
        os.close(descriptor)
