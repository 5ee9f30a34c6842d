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

from agent.decoding import decode_json
from agent.system.atomic_file import replace_file


class Override(msgspec.Struct, frozen=True, kw_only=True):
    """Base class of a run-time override of a load balancer's configuration, with an optional expiry time."""

    until: float | None = None  # The expiry time in seconds since the epoch, or None for no expiry.


OverrideT = TypeVar("OverrideT", bound=Override)


class OverrideStore(Generic[OverrideT]):
    """Stores the overrides of one kind in a JSON file, keyed by the name of the backend, rule or pool.

    Methods may block on disk I/O and raise OSError.
    """

    def __init__(self, file: Path, kind: type[OverrideT]) -> None:
        self._file, self._kind = file, kind
        self._cache: dict[str, OverrideT] | None = None
        self._file_lock = threading.RLock()  # Concurrent commands run in different threads.

    def active(self) -> Mapping[str, OverrideT]:
        """Return the overrides that have not expired."""
        stored, now = self._read() if self._cache is None else self._cache, time.time()
        return {
            name: override
            for name, override in stored.items()
            if override.until is None or override.until > now
        }

    def store(self, name: str, override: OverrideT | None) -> None:
        """Store the override for `name`, or delete it if `override` is None.

        The change is on disk on return.
        """
        with self._file_lock:
            overrides = {other: stored for other, stored in self.active().items() if other != name}
            if override is not None:
                overrides[name] = override
            replace_file(self._file, msgspec.json.encode(overrides))
            self._cache = overrides

    def _read(self) -> dict[str, OverrideT]:
        with self._file_lock:
            try:
                self._cache = decode_json(self._file.read_bytes(), type=dict[str, self._kind])  # type: ignore[name-defined]
            except (FileNotFoundError, msgspec.DecodeError):  # A file in an unknown format counts as empty.
                self._cache = {}
            return self._cache
