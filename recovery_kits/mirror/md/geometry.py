"""Choose the chunk size of md's write-intent bitmap, within the space that mdadm reserves for it.

A write to a clean chunk first waits for a bitmap write to every leg, so large chunks are faster. A rejoin
copies whole chunks, so small chunks make it shorter.

Source of the limits: choose_bm_space and add_internal_bitmap1 in mdadm's super1.c.
"""

from __future__ import annotations

import math
from typing import Final

from recovery_kits.mirror.md.bitmap import HEADER_BYTES

KIB: Final = 1 << 10
MIB: Final = 1 << 20
GIB: Final = 1 << 30
MIN_CHUNK_BYTES: Final = 4 * KIB
MAX_CHUNK_BYTES: Final = GIB

_SMALL_DISK_CHUNK_BYTES = 64 * KIB  # below 1 GiB
_USUAL_CHUNK_BYTES = 64 * MIB
_MIN_CHUNKS, _MAX_CHUNKS = 256, 4_096


def default_chunk_bytes(size_bytes: int) -> int:
    """Return the chunk size for a mirror of `size_bytes` whose configuration names none.

    The size is rounded to the nearest power of two, so a disk and its slightly smaller array agree.
    """
    nominal = 1 << round(math.log2(max(size_bytes, 1)))
    if nominal < GIB:
        return _SMALL_DISK_CHUNK_BYTES
    chunk = max(min(_USUAL_CHUNK_BYTES, nominal // _MIN_CHUNKS), nominal // _MAX_CHUNKS)
    return min(chunk, MAX_CHUNK_BYTES)


def creation_space_bytes(size_bytes: int) -> int:
    """Return the largest bitmap, with its header, that `mdadm --create` accepts for an array of this size."""
    if size_bytes >= 200 * GIB + 64 * KIB:
        return 128 * KIB
    return 64 * KIB if size_bytes > 8 * GIB + 4 * KIB else 4 * KIB


def min_chunk_bytes(size_bytes: int, space_bytes: int) -> int:
    """Return the smallest chunk size whose bitmap for `size_bytes` fits in `space_bytes`."""
    max_bits = (space_bytes - HEADER_BYTES) * 8
    chunk, bits = MIN_CHUNK_BYTES, size_bytes // MIN_CHUNK_BYTES + 1
    while bits > max_bits:
        chunk, bits = chunk * 2, (bits + 1) // 2
    return chunk
