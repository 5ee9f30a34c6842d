"""Choose the chunk size of md's write-intent bitmap, within the space that mdadm reserves for the bitmap.

A write to a clean chunk first waits for a bitmap write to every leg, so large chunks make writes faster. The
resync of a returning leg copies entire chunks, so small chunks make the resync shorter.

Source of the limits: choose_bm_space, validate_geometry1 and add_internal_bitmap1 in mdadm's super1.c.
"""

import math
from typing import Final

from recovery_kits.mirror.md.bitmap import HEADER_BYTES

KIB: Final = 1 << 10
MIB: Final = 1 << 20
GIB: Final = 1 << 30
MIN_CHUNK_BYTES: Final = 4 * KIB
MAX_CHUNK_BYTES: Final = GIB

# A fine bitmap ends here on every leg, because mdadm puts a new leg's bad block log right after the bitmap.
FINE_END: Final = MIB - 4 * KIB
FINE_SPACE_BYTES: Final = 516 * KIB

_MIN_FINE_CHUNK_BYTES, _MAX_FINE_CHUNKS = 128 * KIB, 1 << 21
_SMALL_DISK_CHUNK_BYTES = 64 * KIB  # for disks below 1 GiB
_USUAL_CHUNK_BYTES = 64 * MIB
_MIN_CHUNKS, _MAX_CHUNKS = 256, 4_096
_DELAY_S, _MAX_DELAY_S = 5, 20  # `_DELAY_S` is mdadm's default.
_MAX_HEADROOM_BYTES = 128 * MIB
_SUPERBLOCK_AND_LOG_BYTES = 12 * KIB


def default_chunk_bytes(size_bytes: int) -> int:
    """Return the default bitmap chunk size for a mirror of `size_bytes`.

    The size is first rounded to the nearest power of two, so that a disk and the slightly smaller array on it
    get the same result.
    """
    nominal = 1 << round(math.log2(max(size_bytes, 1)))
    if nominal < GIB:
        return _SMALL_DISK_CHUNK_BYTES
    chunk = max(min(_USUAL_CHUNK_BYTES, nominal // _MIN_CHUNKS), nominal // _MAX_CHUNKS)
    return min(chunk, MAX_CHUNK_BYTES)


def fine_chunk_bytes(size_bytes: int) -> int:
    """Return the default chunk size of a fine bitmap for a mirror of `size_bytes`.

    md visits every chunk when it loads the bitmap, and periodically with interrupts disabled.
    """
    chunk = min(_MIN_FINE_CHUNK_BYTES, default_chunk_bytes(size_bytes))
    while size_bytes > chunk * _MAX_FINE_CHUNKS:
        chunk *= 2
    return chunk


def fine_position(size_bytes: int, chunk_bytes: int) -> int:
    """Return the offset on a leg at which the fine bitmap of a `size_bytes` array starts."""
    length = HEADER_BYTES + -(-size_bytes // (8 * chunk_bytes))
    return (FINE_END - length) // (4 * KIB) * (4 * KIB)


def is_fine_position(offset: int) -> bool:
    """Return whether a bitmap at `offset` is a fine one. mdadm puts its bitmaps next to the superblock."""
    return FINE_END - FINE_SPACE_BYTES <= offset < FINE_END


def clear_delay_s(size_bytes: int, chunk_bytes: int) -> int:
    """Return how many seconds md should wait before it clears the bit of a chunk that is no longer written.

    At the maximum chunk size, the delay grows with the number of chunks, so that scattered writes still find
    most bits already set.
    """
    if chunk_bytes < MAX_CHUNK_BYTES:
        return _DELAY_S
    return max(_DELAY_S, min(round(_DELAY_S * size_bytes / chunk_bytes / _MAX_CHUNKS), _MAX_DELAY_S))


def min_creation_chunk_bytes(disk_bytes: int) -> int:
    """Return the smallest bitmap chunk size that `mdadm --create` accepts on a disk of `disk_bytes`."""
    headroom = _MAX_HEADROOM_BYTES
    while headroom * 1024 > disk_bytes:
        headroom //= 2
    data_offset = -(-(_SUPERBLOCK_AND_LOG_BYTES + _creation_space_bytes(disk_bytes) + headroom) // MIB) * MIB
    size_bytes = max(disk_bytes - data_offset, 0)
    return min_chunk_bytes(size_bytes, _creation_space_bytes(size_bytes))


def _creation_space_bytes(size_bytes: int) -> int:
    if size_bytes >= 200 * GIB + 64 * KIB:
        return 128 * KIB
    return 64 * KIB if size_bytes > 8 * GIB + 4 * KIB else 4 * KIB


def min_chunk_bytes(size_bytes: int, space_bytes: int) -> int:
    """Return the smallest chunk size with which the bitmap of a `size_bytes` array fits in `space_bytes`."""
    max_bits = (space_bytes - HEADER_BYTES) * 8
    chunk, bits = MIN_CHUNK_BYTES, size_bytes // MIN_CHUNK_BYTES + 1
    while bits > max_bits:
        chunk, bits = chunk * 2, (bits + 1) // 2
    return chunk
