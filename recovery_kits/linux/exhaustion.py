"""What this machine lacked when the agent wanted to act: never the application's fault."""

from __future__ import annotations

import errno
from fnmatch import fnmatch
from pathlib import Path

_LACKING = frozenset(
    {errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EAGAIN, errno.ENOSPC, errno.EDQUOT, errno.ENOBUFS}
)
_NO_THREAD = "can't start new thread"  # Python's RuntimeError, which has no number


def is_shortage(error: BaseException | None) -> bool:
    """Whether descriptors, memory, processes, threads or room on a disk of the agent's own were missing."""
    while error is not None:
        if isinstance(error, OSError):
            return error.errno in _LACKING
        if isinstance(error, MemoryError) or str(error) == _NO_THREAD:
            return True
        error = error.__cause__
    return False


def entries(folder: Path, pattern: str) -> list[Path]:
    """What fits in a folder, in order; nothing if there is no folder.

    Raises OSError where it can't be looked into, for which Path.glob finds nothing.
    """
    try:
        return sorted(each for each in folder.iterdir() if fnmatch(each.name, pattern))
    except FileNotFoundError:
        return []
