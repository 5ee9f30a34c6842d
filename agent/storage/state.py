"""The state that must survive a restart, in one SQLite file, and its single writer.

Other releases read this file too. docs/versions.md says what may be added to it, and how.

Invariants:
- When `save` returns, the state is on disk (one transaction, synchronous=FULL). A failed save leaves the
  previous state. A save that times out leaves either state.
- The event loop never waits for the disk.
- A damaged file is never overwritten, nor is one that only a later release can read.
- The writer reports `Persisted` only after the store has saved that very record. It also reports failures.
"""

from __future__ import annotations

import asyncio
import os
import sqlite3
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import TypeVar

import msgspec

from agent.core.effects import Durable, Persist
from agent.core.events import Event, Persisted, PersistFailed
from agent.core.ids import Instant
from agent.system.blocking import Disk
from agent.system.realtime import precede

T = TypeVar("T")
FORMAT = 1  # of the row: another one is a row that this version must not read
SAVE_LIMIT_S = 5.0


class StoreError(Exception):
    """The store can't be read or written; says which file and what to do."""


@dataclass(frozen=True)
class Loaded:
    """What the agent knew when it last wrote; `boot_id` is of the machine's life it wrote in."""

    durable: Durable
    boot_id: str
    # Of that agent; "": the first release's, or nothing was written.
    version: str = field(default="", compare=False)

    @property
    def by_the_first_release(self) -> bool:
        """Which keeps no configuration: what it ran was the file."""
        return bool(self.boot_id) and not self.version


class Store:
    """One file; the agent is the only one to have it open. `version` is the agent's."""

    def __init__(self, path: Path, version: str, *, limit_s: float = SAVE_LIMIT_S) -> None:
        self._path, self._version = path, version
        self._others = dict[str, msgspec.Raw]()  # what a later version keeps beside what is known here
        self._disk = Disk(limit_s, precede)  # votes wait for what is written here
        self._connection: sqlite3.Connection | None = None

    async def load(self) -> Loaded:
        """Open or make the file and read it; raises StoreError."""
        return await self._on_disk(self._load)

    async def save(self, durable: Durable, boot_id: str) -> None:
        """Return when it is on disk; raises StoreError when it isn't, after `limit_s` at the latest."""
        known = {each.name: getattr(durable, each.name) for each in fields(durable)}
        content = msgspec.json.encode(self._others | known)
        await self._on_disk(lambda: self._save(content, boot_id))

    async def close(self) -> None:
        """Let go of the file; a write that hangs is left behind."""
        with suppress(OSError, sqlite3.Error):  # everything that was saved is on disk already
            await self._disk.do(self._close)

    async def _on_disk(self, work: Callable[[], T]) -> T:
        try:
            return await self._disk.do(work)
        except sqlite3.OperationalError as error:  # full, read-only, locked, I/O
            raise StoreError(f"{self._path}: {error}") from error
        except (sqlite3.DatabaseError, msgspec.MsgspecError) as error:
            raise StoreError(_damaged(self._path, str(error))) from error
        except OSError as error:
            raise StoreError(f"{self._path}: {error.strerror}") from error

    def _load(self) -> Loaded:
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        connection = self._open()
        row = connection.execute("SELECT format, boot_id, content, version FROM durable").fetchone()
        if row is None:
            return Loaded(Durable(), "")
        written_in, boot_id, content, version = row
        if written_in != FORMAT:
            writer = version or "another version"
            raise StoreError(
                f"{self._path}: written by kagemusha {writer} in format {written_in}; this is "
                f"{self._version}, which reads format {FORMAT}. It wasn't changed: install {writer} again"
            )
        durable = msgspec.json.decode(content, type=Durable)
        known = {each.name for each in fields(Durable)}
        everything = msgspec.json.decode(content, type=dict[str, msgspec.Raw])
        self._others = {name: value for name, value in everything.items() if name not in known}
        return Loaded(durable, boot_id, version or "")

    def _open(self) -> sqlite3.Connection:
        if self._connection is None:
            os.close(os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600))
            connection = sqlite3.connect(self._path, timeout=1, check_same_thread=False, isolation_level=None)
            try:
                connection.execute("PRAGMA locking_mode=EXCLUSIVE")  # no index file: a full disk has no room
                connection.execute("PRAGMA journal_mode=WAL")
                connection.execute("PRAGMA synchronous=FULL")
                connection.execute(
                    "CREATE TABLE IF NOT EXISTS durable (one INTEGER PRIMARY KEY CHECK (one = 1), "
                    "format INTEGER NOT NULL, boot_id TEXT NOT NULL, content BLOB NOT NULL)"
                )
                columns = [column for _, column, *_ in connection.execute("PRAGMA table_info(durable)")]
                if "version" not in columns:  # the first release had none, and leaves it empty
                    connection.execute("ALTER TABLE durable ADD COLUMN version TEXT")
            except sqlite3.Error:
                connection.close()
                raise
            self._connection = connection
        return self._connection

    def _save(self, content: bytes, boot_id: str) -> None:
        self._open().execute(
            "INSERT OR REPLACE INTO durable (one, format, boot_id, content, version) VALUES (1, ?, ?, ?, ?)",
            (FORMAT, boot_id, content, self._version),
        )

    def _close(self) -> None:
        if self._connection is not None:
            self._connection.close()


def _damaged(path: Path, why: str) -> str:
    return (
        f"{path} is damaged ({why}). It wasn't changed. If the other nodes are running, they know the "
        f"owners: move the file away (mv {path} {path}.damaged) and start the agent again"
    )


class StateWriter:
    """Writes to one store for one boot of the machine."""

    def __init__(
        self, store: Store, boot_id: str, clock_ms: Callable[[], Instant], feed: Callable[[Event], None]
    ) -> None:
        self._store, self._boot_id, self._clock_ms, self._feed = store, boot_id, clock_ms, feed
        self._newest: deque[Persist] = deque(maxlen=1)  # only the newest is worth writing
        self._wanted = asyncio.Event()

    def keep(self, persist: Persist) -> None:
        """Write it as soon as the write under way is done, unless a newer one comes before."""
        self._newest.append(persist)
        self._wanted.set()

    async def run(self) -> None:
        """Write for ever."""
        while True:
            await self._wanted.wait()
            self._wanted.clear()
            if not self._newest:
                continue
            persist = self._newest.popleft()
            try:
                await self._store.save(persist.durable, self._boot_id)
            except StoreError as error:
                self._feed(PersistFailed(self._clock_ms(), persist.serial, str(error)))
            else:
                self._feed(Persisted(self._clock_ms(), persist.serial))
