"""Keeps the md superblock of a leg usable by the kernels of all nodes.

Since Linux 6.19, md records the logical block size of a new array in former padding, and older kernels reject
such a superblock. Without the record, every kernel uses the sector size of the disks.

Invariants:
- The record is removed only if that leaves the array's block size unchanged.
- The record and the checksum are in the same sector, so a power failure cannot tear the superblock.
"""

from pathlib import Path

from recovery_kits.linux.disk_format import FormatFeature
from recovery_kits.mirror.md.raw_disk import open_disk
from recovery_kits.mirror.md.superblock import (
    SUPERBLOCK_AT,
    SUPERBLOCK_BYTES,
    Feature,
    Superblock,
    parse_superblock,
    without_block_size,
)
from recovery_kits.mirror.md.sysfs import device_sector_bytes


def remove_block_size(device: str, leg: Superblock) -> None:
    """Remove a redundant block size from the superblock `leg` of an unused device. Performs blocking I/O."""
    if not leg.block_bytes or leg.block_bytes > device_sector_bytes(Path(device)):
        return
    with open_disk(device) as disk:
        block = disk.read(SUPERBLOCK_AT, SUPERBLOCK_BYTES)
        if parse_superblock(block) != leg:
            raise disk.error("cannot update the md superblock: it has changed since it was read")
        disk.write(SUPERBLOCK_AT, without_block_size(block))


def list_features(leg: Superblock, sector_bytes: int) -> tuple[FormatFeature, ...]:
    """Return the features of a superblock that an older kernel may reject, and that a takeover would keep."""
    features = []
    if leg.block_bytes > sector_bytes:
        features.append(FormatFeature(f"an md block size of {leg.block_bytes} bytes", "6.19"))
    if unknown := int(leg.features) & ~sum(flag.value for flag in Feature):
        features.append(FormatFeature(f"the md feature {unknown:#x}"))
    if leg.uses_padding:
        features.append(FormatFeature("a new field of the md superblock"))
    return tuple(features)
