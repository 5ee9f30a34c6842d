"""What operators have asked for at run time, such as a member that is drained.

Keeps: it is on disk before anybody is told that it was done, so no restart of anything undoes it; what was
asked for a time ends by itself.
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
    """One of them."""

    until: float | None = None  # seconds since the epoch; None: until an operator ends it


W = TypeVar("W", bound=Wish)


class Wishes(Generic[W]):
    """Those of one kind, by what they are about. Everything blocks, and raises OSError."""

    def __init__(self, file: Path, kind: type[W]) -> None:
        self._file, self._kind = file, kind
        self._all: dict[str, W] | None = None
        self._using_file = threading.RLock()  # several orders may be under way, each in a thread

    def all(self) -> Mapping[str, W]:
        """Those that hold now."""
        known, now = self._read() if self._all is None else self._all, time.time()
        return {name: each for name, each in known.items() if each.until is None or each.until > now}

    def keep(self, name: str, wish: W | None) -> None:
        """On disk when it returns; None: it is over."""
        with self._using_file:
            wishes = {other: each for other, each in self.all().items() if other != name}
            if wish is not None:
                wishes[name] = wish
            replace_file(self._file, msgspec.json.encode(wishes))
            self._all = wishes

    def _read(self) -> dict[str, W]:
        with self._using_file:
            try:
                self._all = msgspec.json.decode(self._file.read_bytes(), type=dict[str, self._kind])  # type: ignore[name-defined]
            except (FileNotFoundError, msgspec.DecodeError):  # the latter: it isn't ours
                self._all = {}
            return self._all
