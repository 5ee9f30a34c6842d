"""All direct disk writes of `kage mirror convert` and `unconvert`. Every function performs blocking I/O.

Invariants:
- Each write is durable before the next one starts.
- The commit and the reversal each take effect by changing a single sector, which a disk writes atomically.
  The other sectors of that block are rewritten with their existing content.
- The disk stays open with O_EXCL for an entire sequence of writes, so it cannot be mounted in between, even
  if the caller has timed out. While the mapping has that exclusive claim, the mapping stays open instead.
"""

import os
from uuid import UUID

from recovery_kits.mirror.convert.layout import BLOCK, MIB, MOVED_BYTES, Layout, parse_label
from recovery_kits.mirror.md.raw_disk import RawDisk, open_disk
from recovery_kits.mirror.md.superblock import SUPERBLOCK_AT, inert_superblock

# No other program knows the label, so the guard gives the disk the signature of an ordinary replica.
_GUARD = inert_superblock(UUID("5c0e6f3b-8a41-4d7e-9b52-c07d1e6a94f8"), "kagemusha-converted")


def read_unused_head(path: str) -> bytes:
    """Return the disk's first block. Raises OSError if the disk is mounted in any mount namespace."""
    with open_disk(path, os.O_RDONLY | os.O_EXCL) as disk:
        return disk.read(0, BLOCK)


def clear_header(path: str, layout: Layout, planned_head: bytes) -> None:
    """Zero the first MiB of the space for md's header, which may hold random data or an earlier attempt."""
    with open_disk(path) as disk:
        _require_unchanged(disk, planned_head)
        disk.write(layout.filesystem_end, bytes(MIB))


def commit(path: str, layout: Layout, planned_head: bytes) -> None:
    """Commit the conversion by replacing the filesystem's superblock sector with the conversion label.

    The filesystem's first MiB is copied to its new position after md's header first.
    """
    with open_disk(path) as disk:
        _require_unchanged(disk, planned_head)
        disk.write(layout.moved_offset, disk.read(0, MOVED_BYTES))  # This also flushes md's header.
        disk.write(0, layout.with_label(planned_head))
        disk.write(SUPERBLOCK_AT, _GUARD)


def write_guard(path: str, layout: Layout, *, mapping: str | None = None) -> None:
    """Give the converted disk a signature unless it has one, so that no program treats it as blank.

    `mapping` is the path of the disk's device-mapper device if that exists. It does not map the guard.
    """
    claim = open_disk(path, os.O_RDONLY | os.O_EXCL) if mapping is None else open_disk(mapping, os.O_RDONLY)
    with claim, open_disk(path, os.O_RDWR) as disk:
        _require_label(disk, layout)
        if disk.read(SUPERBLOCK_AT, BLOCK) != _GUARD:
            disk.write(SUPERBLOCK_AT, _GUARD)


def revert(path: str, layout: Layout) -> None:
    """Undo a conversion by copying the filesystem's first MiB back, overwriting the label last."""
    with open_disk(path) as disk:
        _require_label(disk, layout)
        moved = disk.read(layout.moved_offset, MOVED_BYTES)
        disk.write(0, layout.with_label(moved))
        disk.write(0, moved[:BLOCK])


def _require_unchanged(disk: RawDisk, planned_head: bytes) -> None:
    if disk.read(0, BLOCK) != planned_head:
        raise disk.error("the filesystem changed after it was inspected; run the command again")


def _require_label(disk: RawDisk, layout: Layout) -> None:
    if parse_label(disk.read(0, BLOCK)) != layout:
        raise disk.error(
            "the disk's conversion label changed while the command was running; run the command again"
        )
