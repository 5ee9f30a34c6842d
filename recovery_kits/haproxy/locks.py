"""Locks that a resource's old and new kit share, because both run for a while after a reconfiguration."""

import asyncio
from pathlib import Path
from weakref import WeakValueDictionary

_locks = WeakValueDictionary[tuple[asyncio.AbstractEventLoop, Path], asyncio.Lock]()


def shared_lock(path: Path) -> asyncio.Lock:
    """Return the running event loop's lock for the state that is stored at `path`."""
    return _locks.setdefault((asyncio.get_running_loop(), path), asyncio.Lock())
