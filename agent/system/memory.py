"""Process memory settings: disabling core dumps, and returning freed memory to the operating system."""

from __future__ import annotations

import ctypes

_PR_SET_DUMPABLE = 4  # From linux/prctl.h.
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3  # From malloc.h.
_LARGE_BYTES = 272 * 1024  # Above the 256 KiB that asyncio allocates and frees for each socket read.


def disable_core_dumps() -> None:
    """Disable core dumps of this process. Programs that it executes are not affected."""
    ctypes.CDLL(None).prctl(_PR_SET_DUMPABLE, 0)


def tune_malloc() -> None:
    """Configure malloc to return each large block to the operating system as soon as it is freed.

    By default, glibc raises its mmap threshold to the largest block that was ever freed, and retains smaller
    blocks. The memory that the agent needs once to parse an AWS service model would then occupy 8 MB
    permanently. Source: mallopt(3).
    """
    mallopt = ctypes.CDLL(None).mallopt
    mallopt(_M_MMAP_THRESHOLD, _LARGE_BYTES)
    # Otherwise, the heap would grow and shrink with each socket read.
    mallopt(_M_TRIM_THRESHOLD, 2 * _LARGE_BYTES)
