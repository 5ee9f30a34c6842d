"""Persistent run-time overrides of a load balancer's configuration, such as an operator's drain of a backend.

Invariants:
- An override is on disk before it is acknowledged, so no restart undoes it.
- An override with a time limit expires automatically.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Generic, TypeVar

import msgspec

from agent.system.atomic_file import replace_file


class Wish(msgspec.Struct, frozen=True, kw_only=True):
    """Base class of a run-time override of a load balancer's configuration, with an optional expiry time."""

    until: float | None = None  # The expiry time in seconds since the epoch, or None for no expiry.


W = TypeVar("W", bound=Wish)


class Wishes(Generic[W]):
    """Stores the overrides of one kind in a JSON file, keyed by the name of the backend, rule or pool.

    Methods may block on disk I/O and raise OSError.
    """

    def __init__(self, file: Path, kind: type[W]) -> None:
        self._file, self._kind = file, kind
        self._all: dict[str, W] | None = None
        self._using_file = threading.RLock()  # Concurrent commands run in different threads.

    def all(self) -> Mapping[str, W]:
        """Return the overrides that have not expired."""
        stored, now = self._read() if self._all is None else self._all, time.time()
        return {
            name: override
            for name, override in stored.items()
            if override.until is None or override.until > now
        }

    def keep(self, name: str, wish: W | None) -> None:
        """Store the override for `name`, or delete it if `override` is None.

        The change is on disk on return.
        """
        with self._using_file:
            overrides = {other: stored for other, stored in self.all().items() if other != name}
            if wish is not None:
                overrides[name] = wish
            replace_file(self._file, msgspec.json.encode(overrides))
            self._all = overrides

    def _read(self) -> dict[str, W]:
        with self._using_file:
            try:
                self._all = msgspec.json.decode(self._file.read_bytes(), type=dict[str, self._kind])  # type: ignore[name-defined]
            except (FileNotFoundError, msgspec.DecodeError):  # A file in an unknown format counts as empty.
                self._all = {}
            return self._all
