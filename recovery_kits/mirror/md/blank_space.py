"""The blank-space note, which marks a new mirror whose legs may differ where nothing has been written.

A new array is degraded, so md's bitmap records every write from mkfs onwards. A blank disk therefore needs
only the dirty chunks. It is *seeded* with the metadata of a leg whose bitmap resync has not started yet, and
then rejoins like any other leg. The note is the sector before the gap mark, which md never writes.

Invariants:
- md clears no bit while one of the array's slots has never been used. Only the first leg's note counts those
  slots, and the count is durably decremented before a disk is seeded.
- No disk is seeded after the bitmap has been replaced, which changes its `events_cleared`.
- A seeded leg is marked as incomplete, so no release starts it before md has finished its resync.
"""

import struct
from dataclasses import astuple, dataclass

from recovery_kits.mirror.md.first_block import open_first_block
from recovery_kits.mirror.md.superblock import SECTOR, SUPERBLOCK_AT, Superblock

_MAGIC, _NOTE_AT = b"KAGEMUSHA-NEW 1\n", SUPERBLOCK_AT - 2 * SECTOR
_NOTE = struct.Struct("<16sQQQQ")


@dataclass(frozen=True)
class BlankSpace:
    """The content of a blank-space note."""

    created: int  # the array's creation time, which tells it from an earlier array on the same disk
    equal_bytes: int = 4096  # The legs are identical up to this offset. mkfs writes the first block.
    unused_slots: int = 0
    events_cleared: int = 0  # of the bitmap that has recorded every write


def parse_note(head: bytes, leg: Superblock) -> BlankSpace | None:
    """Return the note in the first block of `leg`, or None if it has none."""
    magic, *fields = _NOTE.unpack_from(head, _NOTE_AT)
    return BlankSpace(*fields) if (magic, fields[0]) == (_MAGIC, leg.created) else None


def with_note(block: bytes, note: BlankSpace | None) -> bytes:
    """Return a copy of the first block of a leg with `note`, or without any note."""
    sector = b"" if note is None else _NOTE.pack(_MAGIC, *astuple(note))
    return block[:_NOTE_AT] + sector.ljust(SECTOR, b"\0") + block[_NOTE_AT + SECTOR :]


def write_note(device: str, note: BlankSpace | None) -> None:
    """Durably replace or remove the note of a leg. Performs blocking I/O. Raises OSError."""
    with open_first_block(device) as disk:
        disk.write(0, with_note(disk.read(0, SUPERBLOCK_AT), note))
