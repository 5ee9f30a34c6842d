"""Tracks the spawns in progress, whose children share all of this process's descriptors until they run."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

_TIMEOUT_S = 2.0  # A child that waits for its program's disk has usually closed the descriptors already.
_POLL_INTERVAL_S = 0.002

_active = set[object]()


@contextmanager
def track_spawn() -> Iterator[None]:
    """Count the block as a spawn in progress."""
    token = object()
    _active.add(token)
    try:
        yield
    finally:
        _active.remove(token)


def wait_for_active_spawns() -> None:
    """Block briefly until no child can still share a descriptor that the caller has just closed."""
    earlier = _active.copy()
    deadline = time.monotonic() + _TIMEOUT_S
    while earlier & _active and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL_S)
