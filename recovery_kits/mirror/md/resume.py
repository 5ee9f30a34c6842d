"""Convert an interrupted full resync into a bitmap-based resync, which md can continue.

md restarts the recovery of a re-added leg from the beginning, unless the leg's superblock has the feature
flag RECOVERY_BITMAP (super_1_validate in drivers/md/md.c). With that flag, md copies only the dirty chunks.

Invariants:
- A leg gets the flag only after every chunk from its checkpoint to the end is durably marked dirty in its own
  bitmap. The flag alone would make md skip data that was never copied.
- The flag and the checksum are in the same sector, so a power failure cannot cause a torn superblock.
"""

import errno
import mmap
import os
from pathlib import Path

from recovery_kits.mirror.md.bitmap import HEADER_BYTES
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.leg import Leg, read_direct, split_offset
from recovery_kits.mirror.md.superblock import (
    SUPERBLOCK_AT,
    SUPERBLOCK_BYTES,
    Feature,
    parse_superblock,
    with_feature,
)

_BLOCK = 4096


def uncopied_chunks(leg: Leg) -> Chunks:
    """Return the chunks from the checkpoint of the leg's interrupted full resync to the end of the array.

    The set is empty if the leg has no such resync or no valid bitmap. md writes the checkpoint to the leg
    only after the leg has acknowledged all data before the checkpoint.
    """
    if leg.bitmap is None or not leg.superblock.is_in_full_resync:
        return Chunks()
    header = leg.bitmap.header
    first = min((leg.superblock.recovered_bytes or 0) // header.chunk_bytes, header.chunks - 1)
    return Chunks(((first, header.chunks - 1),))


def mark_resumable(device: Path, leg: Leg) -> None:
    """Mark the uncopied chunks dirty in the leg's bitmap, then set RECOVERY_BITMAP in its superblock.

    `leg` must have been read from `device`, and must not be part of a running array. Performs blocking disk
    I/O. Raises OSError.
    """
    start = leg.superblock.bitmap_at_bytes
    block = read_direct(device, SUPERBLOCK_AT, SUPERBLOCK_BYTES)
    if leg.bitmap is None or start is None or parse_superblock(block) != leg.superblock:
        raise OSError(
            errno.ESTALE,
            f"cannot resume the interrupted resync: the leg on {device} has changed since it was read",
        )
    start, skip = split_offset(start)
    length = -(-(skip + HEADER_BYTES + leg.bitmap.header.bits_bytes) // _BLOCK) * _BLOCK
    bitmap = int.from_bytes(read_direct(device, start, length), "little")
    bitmap |= uncopied_chunks(leg).bits << (skip + HEADER_BYTES) * 8
    _write_durably(device, start, bitmap.to_bytes(length, "little"))
    block = read_direct(device, SUPERBLOCK_AT, SUPERBLOCK_BYTES)  # It may contain some of the new bits.
    _write_durably(device, SUPERBLOCK_AT, with_feature(block, Feature.RECOVERY_BITMAP))


def _write_durably(device: Path, offset: int, data: bytes) -> None:
    descriptor = os.open(device, os.O_WRONLY | os.O_DIRECT | os.O_DSYNC | os.O_CLOEXEC)
    try:
        with mmap.mmap(-1, len(data)) as buffer:  # O_DIRECT needs aligned memory.
            buffer[:] = data
            if os.pwrite(descriptor, buffer, offset) != len(data):
                raise OSError(errno.EIO, f"a write to {device} at byte {offset} was incomplete")
    finally:
        os.close(descriptor)
