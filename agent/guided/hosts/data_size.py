"""Measures an application's directories in bounded time. The functions block."""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress

from agent.api.requests.hosts import DataSize

TIMEOUT_S = 20.0  # For all directories of a request.


def measure_directories(paths: Sequence[str]) -> dict[str, DataSize]:
    """Return the size of each directory, which need not exist. Raise OSError if one cannot be read."""
    return {path: _measure(path, time.monotonic() + TIMEOUT_S / len(paths)) for path in paths}


def _measure(root: str, deadline: float) -> DataSize:
    size = DataSize()
    for entry in _walk(root):
        if time.monotonic() > deadline:
            size.is_complete = False
            break
        if entry.is_file(follow_symlinks=False):
            with suppress(FileNotFoundError):  # The application is running.
                info = entry.stat(follow_symlinks=False)
                size.files += 1
                size.size_bytes += info.st_size  # Unlike the blocks, this is the same on every filesystem.
                size.modified_time = max(size.modified_time, info.st_mtime)
    return size


def _walk(root: str) -> Iterator[os.DirEntry[str]]:
    pending = [root]
    while pending:
        with suppress(FileNotFoundError, NotADirectoryError), os.scandir(pending.pop()) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    pending.append(entry.path)
                yield entry
