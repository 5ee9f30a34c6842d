"""Parser for the header of md's write-intent bitmap, which is stored on every leg of a mirror.

The bitmap has one bit for each chunk of the array, and md sets the bit before it writes to the chunk.

When a complete array becomes idle, md decrements its event counter, so that spares need no update. It writes
the bitmap's header before the superblock, as it does for an increment. A crash between the two writes of this
rollback leaves the bitmap one event behind. No write is in flight at that time, so no bit is missing, but md
would discard the bitmap and copy everything.

Invariants:
- A header is returned only if md itself would accept the bitmap for the given superblock, or if it shows an
  interrupted rollback. Otherwise the parser returns the reason for rejecting it.

Sources: drivers/md/md-bitmap.h (bitmap_super_t and its comments), md_bitmap_read_sb in
drivers/md/md-bitmap.c, and md_update_sb in drivers/md/md.c.
"""

import struct
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.superblock import SECTOR, Superblock

HEADER_BYTES: Final = 256  # The bits follow the header.

_MAGIC = 0x6D746962  # "bitm"
_VERSION = 4  # bits in little-endian order, neither clustered nor lockless
_HEADER = struct.Struct("<II16sQQQIIII")
_EVENTS_AT = 24
_STALE, _WRITE_ERROR = 1 << 1, 1 << 2
_MIN_CHUNK_BYTES = 4096
_DELAY_S = 5  # mdadm's default


@dataclass(frozen=True, kw_only=True)
class BitmapHeader:
    """The parsed header of an md write-intent bitmap."""

    events: int  # the array's event counter when the header was written
    events_cleared: int  # the event counter when bits were last cleared, at which time all legs were in sync
    chunk_bytes: int
    chunks: int
    daemon_sleep_s: int  # md's delay before it clears the bit of a chunk that is written on all legs
    # the maximum number of outstanding writes to write-mostly legs; 0 disables write-behind
    write_behind: int

    @property
    def bits_bytes(self) -> int:
        """Return the length in bytes of the bit array that follows the header."""
        return -(-self.chunks // 8)


@dataclass(frozen=True)
class Bitmap:
    """A valid, up-to-date write-intent bitmap that was read from one leg."""

    header: BitmapHeader
    dirty: Chunks  # the chunks that may differ from the other legs


def parse_header(block: bytes, leg: Superblock) -> BitmapHeader | str:
    """Parse the bitmap header at the start of `block`, and validate it against the leg's superblock.

    Return the header, or a string that explains why the bitmap cannot be trusted.
    """
    if len(block) < HEADER_BYTES:
        return f"the bitmap header is truncated to {len(block)} bytes"
    magic, version, uuid, events, cleared, size, state, chunk, sleep, write_behind = _HEADER.unpack_from(
        block
    )
    if magic != _MAGIC:
        return "there is no bitmap at the offset that the superblock specifies"
    if version != _VERSION:
        return f"the bitmap has version {version}, not {_VERSION}"
    if UUID(bytes=uuid) != leg.array_uuid:
        return f"the bitmap belongs to another array, {UUID(bytes=uuid)}"
    if chunk < _MIN_CHUNK_BYTES or chunk & (chunk - 1):
        return f"the bitmap has an invalid chunk size of {chunk} bytes"
    if size * SECTOR != leg.size_bytes:
        return f"the bitmap covers {size * SECTOR} bytes, but the leg's data size is {leg.size_bytes} bytes"
    if state & _STALE:
        return "md has marked the bitmap as out of date"
    if state & _WRITE_ERROR:
        return "md has recorded a write error on the bitmap"
    # A bitmap that is older than the superblock misses the later writes.
    if events < leg.events and not is_interrupted_rollback(events, leg):
        return f"the bitmap is out of date: its event counter is {events}, the superblock's is {leg.events}"
    header = BitmapHeader(
        events=events,
        events_cleared=cleared,
        chunk_bytes=chunk,
        chunks=-(-leg.size_bytes // chunk),
        daemon_sleep_s=sleep,
        write_behind=write_behind,
    )
    return header if _fits(header, leg) else "the bitmap overlaps the data area of the leg"


def with_events(block: bytes, events: int) -> bytes:
    """Return a copy of `block`, which starts with a bitmap header, with the event counter set to `events`."""
    changed = bytearray(block)
    struct.pack_into("<Q", changed, _EVENTS_AT, events)
    return bytes(changed)


def new_header(array: UUID, size_bytes: int, chunk_bytes: int, space_bytes: int) -> bytes:
    """Return the header of a new bitmap that may grow to `space_bytes`. md finds it out of date."""
    fields = (_MAGIC, _VERSION, array.bytes, 0, 0, size_bytes // SECTOR, _STALE, chunk_bytes, _DELAY_S, 0)
    return (_HEADER.pack(*fields) + struct.pack("<I", space_bytes // SECTOR)).ljust(HEADER_BYTES, b"\0")


def is_same_epoch(one: bytes, other: bytes) -> bool:
    """Return whether two raw headers differ only as those of an idle and an active array do."""
    if len(one) != len(other):
        return False
    (*_, cleared, size, state, chunk, _, _), theirs = _HEADER.unpack_from(one), _HEADER.unpack_from(other)
    return abs(cleared - theirs[4]) <= 1 and (size, state, chunk) == theirs[5:8]


def is_interrupted_rollback(events: int, leg: Superblock) -> bool:
    """Return whether a rollback explains the bitmap's counter `events`. A degraded array never rolls back."""
    filled_slots = {role for role in leg.roles if role < leg.raid_disks}
    is_complete = len(filled_slots) == leg.raid_disks and leg.slot is not None and not leg.is_recovering
    return is_complete and 0 < events == leg.events - 1


def _fits(header: BitmapHeader, leg: Superblock) -> bool:
    """Return whether the bitmap ends before the leg's data area starts.

    This check keeps a corrupt size from causing a very large read, or a read of user data as bitmap bits.
    """
    start = leg.bitmap_at_bytes
    return start is not None and start + HEADER_BYTES + header.bits_bytes <= leg.data_offset_bytes
