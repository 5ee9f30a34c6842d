"""Persistent run-time overrides of a load balancer's configuration, such as an operator's drain of a backend.

An operator's overrides form a last-writer-wins map that the nodes merge with each other. An override that has
ended remains as a tombstone, which is an expired entry.

Invariants:
- An override is on disk before it is acknowledged, so no restart undoes it.
- An override with a time limit expires automatically.
- A command supersedes every version that this node has seen, even if a clock is wrong.
- An override without a version stays on its node. An earlier release stored it and kept no tombstones, so
  the other nodes may have ended it.
"""

import threading
import time
from collections.abc import Mapping
from pathlib import Path

import msgspec

from agent.storage.documents import read_document
from agent.storage.stores import StoreKind
from agent.system.files.atomic_file import replace_file

MAX_TOMBSTONES = 200  # The oldest are discarded beyond this number, which takes about 13 kB in an RPC reply.
ENDED = 0.0  # The expiry time of an override that an operator has ended.


class Override(msgspec.Struct, frozen=True, kw_only=True):
    """Base class of a run-time override of a load balancer's configuration, with an optional expiry time."""

    until: float | None = None  # The expiry time in seconds since the epoch, or None for no expiry.
    version: int = 0  # The Unix time of the command in milliseconds, or 0 if the override is not replicated.

    def is_active(self, now: float) -> bool:
        """Return whether the override is in effect at the Unix time `now`."""
        return self.until is None or self.until > now


class OverrideStore[OverrideT: Override]:
    """Stores the overrides of one kind in a JSON file, keyed by the name of the backend, rule or pool.

    Methods may block on disk I/O and raise OSError. A change is on disk when the method returns.
    """

    def __init__(self, file: Path, kind: type[OverrideT]) -> None:
        self._file, self._kind = file, kind
        self._cache: dict[str, OverrideT] | None = None
        self._file_lock = threading.RLock()  # Concurrent commands run in different threads.

    def active(self) -> Mapping[str, OverrideT]:
        """Return the overrides that have not expired."""
        now = time.time()
        return {name: override for name, override in self._stored().items() if override.is_active(now)}

    def replicated(self) -> dict[str, OverrideT]:
        """Return the overrides and tombstones that other nodes should merge, sorted by name."""
        return {name: override for name, override in sorted(self._stored().items()) if override.version}

    def store(self, name: str, override: OverrideT) -> None:
        """Store the override for `name`. If it has a version, raise that above the stored version."""
        with self._file_lock:
            stored = self._stored()
            if override.version and name in stored and override.version <= stored[name].version:
                override = msgspec.structs.replace(override, version=stored[name].version + 1)
            self._write({**stored, name: override})

    def merge(self, overrides: Mapping[str, OverrideT]) -> None:
        """Adopt those of another node's overrides that are newer than the stored ones."""
        with self._file_lock:
            stored = self._stored()
            newer = {
                name: override
                for name, override in overrides.items()
                if name not in stored or _precedence(override) > _precedence(stored[name])
            }
            if newer:
                self._write({**stored, **newer})

    def _write(self, overrides: Mapping[str, OverrideT]) -> None:
        now = time.time()
        kept = {name: override for name, override in overrides.items() if override.is_active(now)}
        ended = sorted(
            (override.version, name)
            for name, override in overrides.items()
            if override.version and name not in kept
        )
        kept |= {name: overrides[name] for _, name in ended[-MAX_TOMBSTONES:]}
        if kept != self._cache:
            replace_file(self._file, msgspec.json.encode(kept))
            self._cache = kept

    def _stored(self) -> dict[str, OverrideT]:
        return self._read() if self._cache is None else self._cache

    def _read(self) -> dict[str, OverrideT]:
        with self._file_lock:
            schema = dict[str, self._kind]  # type: ignore[name-defined]
            self._cache = read_document(StoreKind.OVERRIDES, self._file, schema).content or {}
            return self._cache


def _precedence(override: Override) -> tuple[int, bytes]:
    """Return the key by which the newest override is chosen. The content breaks a tie on all nodes alike."""
    return override.version, msgspec.json.encode(override)
