"""Locks that allow only one agent per state or runtime directory.

Two agents would overwrite each other's state or take over each other's socket. An agent that exits in order
to restart also leaves a marker file, so that a client that finds no agent can tell that it is restarting.
"""

import fcntl
import os
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

_RESTART_MARKER, RESTART_MARKER_TTL_S = "restarts", 20.0


class DirectoryInUseError(Exception):
    """Another agent has locked the state or runtime directory. The message includes the remedy."""


@contextmanager
def lock_directories(directories: Iterable[Path]) -> Iterator[None]:
    """Create the directories and lock them exclusively for the duration of the context.

    Raise `DirectoryInUseError` if another agent holds a lock, or OSError if a directory cannot be created.
    The lock is on the directory itself, so it works on a full disk. It is released however the process exits.
    """
    with ExitStack() as held:
        for directory in dict.fromkeys(path.resolve() for path in directories):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            held.callback(os.close, descriptor)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError as error:
                raise DirectoryInUseError(
                    f"{directory} is in use by another agent. Stop that agent first, or choose other "
                    "directories with --state-dir and --runtime-dir"
                ) from error
        yield


def mark_restarting(directory: Path) -> None:
    """Leave a marker file in `directory` to show that the agent is exiting and will restart immediately."""
    with suppress(OSError):  # Without the marker, clients merely cannot tell that the agent is restarting.
        (directory / _RESTART_MARKER).touch()


def is_restarting(directory: Path) -> bool:
    """Return whether an agent announced a restart in `directory` within the last `RESTART_MARKER_TTL_S`."""
    try:
        return time.time() - (directory / _RESTART_MARKER).stat().st_mtime < RESTART_MARKER_TTL_S
    except OSError:
        return False
