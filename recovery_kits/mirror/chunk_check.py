"""Check that a configured `bitmap_chunk_kib` is large enough for the size of the local disk."""

import asyncio
from pathlib import Path

from recovery_kits.contract import Finding
from recovery_kits.mirror.disk import DiskContent, FoundDisk
from recovery_kits.mirror.md.geometry import (
    GIB,
    KIB,
    default_chunk_bytes,
    min_creation_chunk_bytes,
)
from recovery_kits.mirror.md.sysfs import device_size_bytes


async def chunk_findings(
    disk: str, chunk_kib: int | None, found: FoundDisk | None = None, *, mirror_exists: bool = False
) -> list[Finding]:
    """Return a finding if `chunk_kib` is too small to create a mirror on `disk`. Raises OSError.

    `found` is the disk's content. An existing leg keeps its own bitmap, so it produces no finding. A blank
    disk of an existing mirror gets the source's bitmap, so with `mirror_exists` the finding is only a note.
    """
    if chunk_kib is None or (found is not None and found.content is DiskContent.LEG):
        return []
    size = await asyncio.to_thread(device_size_bytes, Path(disk))
    smallest = min_creation_chunk_bytes(size)
    if chunk_kib * KIB >= smallest:
        return []
    problem = (
        f"bitmap_chunk_kib = {chunk_kib} is too small for {disk} ({size / GIB:.1f} GiB): "
        "the bitmap would not fit in the space that mdadm reserves"
    )
    default = default_chunk_bytes(size) // KIB
    remedy = f"remove the parameter to use the default of {default}, or set it to at least {smallest // KIB}"
    return [Finding(problem, remedy, note=mirror_exists)]
