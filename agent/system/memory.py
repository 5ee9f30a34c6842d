"""What a process has in its memory, and in no file."""

from __future__ import annotations

import ctypes

_PR_SET_DUMPABLE = 4  # linux/prctl.h
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3  # malloc.h
_LARGE_BYTES = 272 * 1024  # asyncio takes 256 KiB for each read from a connection, and gives it back at once


def keep_from_dumps() -> None:
    """This process leaves no core dump from now on; the programs that it starts do as before."""
    ctypes.CDLL(None).prctl(_PR_SET_DUMPABLE, 0)


def give_back_large_blocks() -> None:
    """Have each large block be the system's again as soon as it isn't used.

    glibc raises that limit to the largest block that was ever freed, and keeps what is smaller: what an agent
    needs once, to read what AWS says of a service, would take 8 MB for good. Source: mallopt(3).
    """
    mallopt = ctypes.CDLL(None).mallopt
    mallopt(_M_MMAP_THRESHOLD, _LARGE_BYTES)
    mallopt(_M_TRIM_THRESHOLD, 2 * _LARGE_BYTES)  # or the heap would grow and shrink with each such read
