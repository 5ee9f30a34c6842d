"""Detection of changes to the configuration file or the key file, however an editor or tool writes them.

A file may be written in place or renamed over, its directory may be replaced, or a symbolic link on its path
may be redirected, as some tools do to switch a whole directory at once. An inotify watch ends with the
watched directory, so this module polls the path instead. A file that is briefly missing is assumed to be in
the middle of a replacement.
"""

import asyncio
import os
from collections.abc import Callable, Iterator
from pathlib import Path

from watchdog.events import FileSystemEvent, FileSystemEventHandler
from watchdog.observers.polling import PollingObserverVFS

from agent.system.processes.realtime import set_worker_priority
from agent.system.threads import start_thread

POLL_INTERVAL_S = 1.0
DEBOUNCE_S = 0.5  # A change is reported once the file has been unchanged for this long.
MISSING_GRACE_S = 10.0  # A file that is missing for this long counts as deleted.
STOP_TIMEOUT_S = 1.0  # The observer may be stuck on a hung disk.

_MISSING = os.stat_result((0,) * 10)  # the placeholder status of a missing file


class ConfigWatch(FileSystemEventHandler):
    """Context manager that watches one file and calls `changed` in the event loop after each change.

    The call is debounced: it happens only after the file has stopped changing.
    """

    def __init__(self, path: Path, changed: Callable[[], None]) -> None:
        self._path, self._changed = path.absolute(), changed
        self._observer = PollingObserverVFS(self._stat, _empty_listing, polling_interval=POLL_INTERVAL_S)
        self._timer: asyncio.TimerHandle | None = None

    async def __aenter__(self) -> ConfigWatch:
        self._loop = asyncio.get_running_loop()
        self._observer.schedule(self, str(self._path.parent))
        starting = start_thread("file watcher", self._observer.start)  # The start reads the file's status.
        try:
            await asyncio.wrap_future(starting)
        except asyncio.CancelledError:
            starting.add_done_callback(lambda _: start_thread("file watcher", self._stop))
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        stopping = asyncio.wrap_future(start_thread("file watcher", self._stop))
        await asyncio.wait([stopping], timeout=STOP_TIMEOUT_S)
        if self._timer is not None:
            self._timer.cancel()

    def on_any_event(self, event: FileSystemEvent) -> None:  # noqa: ARG002 - all events are treated alike
        """Restart the debounce timer after a change of the file. This runs in the observer's thread."""
        wait_s = MISSING_GRACE_S if self._stat() is _MISSING else DEBOUNCE_S
        self._loop.call_soon_threadsafe(self._restart_timer, wait_s)

    def _stop(self) -> None:
        self._observer.stop()
        self._observer.join()

    def _restart_timer(self, wait_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(wait_s, self._changed)

    def _stat(self, _folder: str = "") -> os.stat_result:
        """Return the file's status with ctime in place of mtime, to detect permission changes too."""
        set_worker_priority()  # The library starts the threads that call this method.
        try:
            status = self._path.stat()
        except OSError:
            return _MISSING
        return os.stat_result((*status[:10], status.st_atime, status.st_ctime, status.st_ctime))


def _empty_listing(_folder: str | None) -> Iterator[os.DirEntry[str]]:
    """Return an empty directory listing, so that the observer polls only the watched file."""
    return iter(())
