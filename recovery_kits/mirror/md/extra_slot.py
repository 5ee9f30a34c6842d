"""Removes the empty slot that an interrupted recording has left in the superblocks of a mirror's legs.

leftover_recording.py describes such a recording, which releases 0.4.0 to 0.7.0 make.
md can remove a slot itself, but it then renumbers the running legs, and an absent leg needs a full resync.

Invariants:
- Only the last slot is removed, and only if the superblock assigns no leg to it.
- The changed fields and the checksum are in the same sector, so a power failure cannot tear the superblock.
"""

from pathlib import Path

from recovery_kits.mirror.md.leg import Leg
from recovery_kits.mirror.md.raw_disk import open_disk
from recovery_kits.mirror.md.superblock import (
    SUPERBLOCK_AT,
    SUPERBLOCK_BYTES,
    NoLeg,
    Superblock,
    with_raid_disks,
    without_other_legs,
)

_TWO_LEGS = 2


def has_extra_slot(leg: Superblock, legs: int) -> bool:
    """Return whether the superblock has `legs` slots and one more that is empty."""
    return legs >= _TWO_LEGS and leg.raid_disks == legs + 1 and leg.device_in_slot(legs) is None


def can_rejoin_without_extra_slot(running: Leg, returning: Leg | NoLeg) -> bool:
    """Return whether a returning leg has an extra slot whose removal hides nothing from rejoin.py.

    Such a superblock lists the recorded leg as present, although the array ran without its disk. The rule for
    legs that were written independently must therefore hold: both bitmaps were last cleared together.
    """
    if isinstance(returning, NoLeg) or running.bitmap is None or returning.bitmap is None:
        return False
    ours, theirs = running.superblock, returning.superblock
    return (
        (theirs.array_uuid, theirs.created) == (ours.array_uuid, ours.created)
        and has_extra_slot(theirs, ours.raid_disks)
        and theirs.device_in_slot(ours.slot) is not None
        and abs(running.bitmap.header.events_cleared - returning.bitmap.header.events_cleared) <= 1
    )


def remove_extra_slot(device: Path, legs: int) -> None:
    """Prepare a stopped leg to run alone with `legs` slots. Performs blocking disk I/O. Raises OSError."""
    with open_disk(str(device)) as disk:
        block = without_other_legs(disk.read(SUPERBLOCK_AT, SUPERBLOCK_BYTES))
        disk.write(SUPERBLOCK_AT, with_raid_disks(block, legs))
