"""A cache of values that are derived from files, so that a comparison reads only the changed ones.

Invariant: a value is reused only for the same inode with the same size and status change time. A file that
has just changed is not cached, because a second change within one tick of the clock could keep that time.
"""

import os
import time
from collections.abc import Callable

from agent.readiness.comparison.file_facts import MIN_AGE_S, find_owner_names
from agent.readiness.comparison.scope import MAX_FILES, Scope

MAX_CACHED_FILES = 2 * MAX_FILES


class FileCache[T]:
    """The results of a function that reads one file or link, without following the link."""

    def __init__(self, read: Callable[[str, Scope], T]) -> None:
        self._read = read
        self._values = dict[str, tuple[int, T]]()

    def get(self, path: str, scope: Scope) -> T:
        """Return the function's result for a path. This blocks, and raises the function's errors."""
        try:
            status = os.lstat(path)
        except OSError, ValueError:  # The function decides what that means.
            self._values.pop(path, None)
            return self._read(path, scope)
        identity = status.st_dev, status.st_ino, status.st_size, status.st_ctime_ns
        stamp = hash((identity, find_owner_names(status), frozenset(scope.settings(path))))
        if (cached := self._values.get(path)) is not None and cached[0] == stamp:
            return cached[1]
        is_settled = time.time() - status.st_ctime > MIN_AGE_S
        value = self._read(path, scope)
        if is_settled:
            if len(self._values) >= MAX_CACHED_FILES:
                self._values.clear()
            self._values[path] = stamp, value
        return value
