"""Noticing that the configuration or the key file was changed, by whatever way editors and tools write.

What counts is what the path leads to: written in place, renamed over, in a folder that is another one since,
or reached by another symbolic link than before (as tools do that switch a whole directory at once). So it is
looked at by its path, again and again: what the kernel tells of a folder ends with that folder. A file that
is away for a moment is being replaced.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterator
from pathlib import Path

from watchdog.events import FileSystemEvent, FileSystemEventHandler
from watchdog.observers.polling import PollingObserverVFS

LOOK_EVERY_S = 1.0
QUIET_S = 0.5  # a file is read once nothing happened to it for so long
AWAY_S = 10.0  # one that doesn't come back within that was deleted

_AWAY = os.stat_result((0,) * 10)


class ConfigWatch(FileSystemEventHandler):
    """Calls `changed` on the loop after the file came to rest, from entering to leaving."""

    def __init__(self, path: Path, changed: Callable[[], None]) -> None:
        self._path, self._changed = path.absolute(), changed
        self._observer = PollingObserverVFS(self._look, _nothing_below, polling_interval=LOOK_EVERY_S)
        self._timer: asyncio.TimerHandle | None = None

    def __enter__(self) -> ConfigWatch:
        self._loop = asyncio.get_running_loop()
        self._observer.schedule(self, str(self._path.parent))
        self._observer.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._observer.stop()
        self._observer.join(1.0)  # its disk may hang
        if self._timer is not None:
            self._timer.cancel()

    def on_any_event(self, event: FileSystemEvent) -> None:  # noqa: ARG002 - whatever it was
        """Called in the observer's thread."""
        wait_s = AWAY_S if self._look() is _AWAY else QUIET_S
        self._loop.call_soon_threadsafe(self._wait, wait_s)

    def _wait(self, wait_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(wait_s, self._changed)

    def _look(self, _folder: str = "") -> os.stat_result:
        """The file's state, with when it changed in place of when it was written: a mode counts, too."""
        try:
            found = self._path.stat()
        except OSError:
            return _AWAY
        return os.stat_result((*found[:10], found.st_atime, found.st_ctime, found.st_ctime))


def _nothing_below(_folder: str | None) -> Iterator[os.DirEntry[str]]:
    """The file alone is looked at."""
    return iter(())
