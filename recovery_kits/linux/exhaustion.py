"""Detects errors caused by resource exhaustion on the host, which must not count as application failures."""

import errno
from fnmatch import fnmatch
from pathlib import Path

_EXHAUSTION_ERRNOS = frozenset(
    {errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EAGAIN, errno.ENOSPC, errno.EDQUOT, errno.ENOBUFS}
)
_NO_THREAD = "can't start new thread"  # the message of Python's RuntimeError, which has no errno


def is_resource_exhaustion(error: BaseException | None) -> bool:
    """Return whether an error or its cause is a lack of file descriptors, memory, processes, threads or disk
    space.
    """
    while error is not None:
        if isinstance(error, OSError):
            return error.errno in _EXHAUSTION_ERRNOS
        if isinstance(error, MemoryError) or str(error) == _NO_THREAD:
            return True
        error = error.__cause__
    return False


def list_matching(folder: Path, pattern: str) -> list[Path]:
    """Return the sorted entries of `folder` whose names match `pattern`, or [] if the directory does not
    exist.

    Unlike `Path.glob`, which would return nothing, raise OSError if the directory cannot be read.
    """
    try:
        return sorted(entry for entry in folder.iterdir() if fnmatch(entry.name, pattern))
    except FileNotFoundError:
        return []
