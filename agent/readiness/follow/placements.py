"""Finds when a file may have arrived at its path by the replacement of a directory or a link above it.

Such a replacement leaves the file's own status change time as it was.
"""

from contextlib import suppress
from pathlib import Path

from agent.executor.starts.data_placement import links_of, resolve

MAX_DIRECTORIES = 50_000


class Placements:
    """The latest possible time at which each known directory got its name. The methods block."""

    def __init__(self) -> None:
        self._known = dict[Path, tuple[int, float]]()  # the inode and the time, by real path

    def find_latest(self, directory: Path) -> float:
        """Return the latest time at which the path of a directory may have come to lead to it."""
        if len(self._known) > MAX_DIRECTORIES:
            self._known.clear()
        links = [link.path for link in links_of(directory)]
        times = [link.lstat().st_ctime for link in links]
        for real in (resolve(directory), *(link.parent for link in links)):
            for step in (real, *real.parents)[:-1]:
                with suppress(FileNotFoundError, NotADirectoryError):  # It was deleted with its files.
                    times.append(self._find_naming(step))
        return max(times, default=0.0)

    def _find_naming(self, directory: Path) -> float:
        # A rename changes the status of both directories. So does much else, so the first bound is kept.
        status = directory.stat()
        bound = min(status.st_ctime, directory.parent.stat().st_ctime)
        inode, named_at = self._known.get(directory, (None, 0.0))
        # Unlike a change of its entries, a rename leaves a directory's modification time alone.
        if inode != status.st_ino or status.st_ctime_ns != status.st_mtime_ns:
            named_at = bound
        self._known[directory] = status.st_ino, named_at
        return named_at
