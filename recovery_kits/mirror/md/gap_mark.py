"""The gap mark: a note on a leg that its bitmap may not cover the writes that one other leg has missed.

Releases 0.4.0 to 0.7.0 write the mark while md still trusts their recorder, and can therefore clear such
bits. It is the sector before the superblock, which md never writes, so a node that takes over finds it on its
own disk.

Invariants:
- A mark is valid only on the leg whose UUID it contains. A full resync gives a leg a new UUID.
- A mark expires only when the leg's `events_cleared` alone rules out a bitmap resync (see rejoin.py).
"""

import struct

from recovery_kits.mirror.md.superblock import (
    SECTOR,
    SUPERBLOCK_AT,
    Superblock,
)

_MAGIC, _MARK_AT = b"KAGEMUSHA-GAP 1\n", SUPERBLOCK_AT - SECTOR
_MARK = struct.Struct("<16s16sQQ")  # The magic, the leg's UUID, the absent leg's slot and md's event counter.
_EVENT_MARGIN = 2  # The absent leg may be one event ahead, and rejoin.py tolerates one more.


def parse_gap_mark(head: bytes, leg: Superblock, events_cleared: int) -> int | None:
    """Return the slot that a valid mark in a leg's first block names, or None."""
    magic, device, slot, events = _MARK.unpack_from(head, _MARK_AT)
    is_valid = (magic, device) == (_MAGIC, leg.device_uuid.bytes) and events_cleared <= events + _EVENT_MARGIN
    return int(slot) if is_valid else None
