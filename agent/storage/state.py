"""The state that must survive a restart, in one SQLite file, and its single writer.

Other releases also read the database. docs/development/formats.md describes how its contents may be extended.

Invariants:
- When `save` returns, the state is on disk (one transaction, synchronous=FULL). A failed save leaves the
  previous state. A save that times out leaves either state.
- The event loop never waits for the disk.
- A damaged file is never overwritten, nor is one that only a later release can read.
- The writer reports `Persisted` only after the store has saved that exact record. It also reports failures.
"""

import asyncio
import os
import sqlite3
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, fields
from pathlib import Path

import msgspec

from agent.core.effects import DurableState, Persist
from agent.core.events import Event, Persisted, PersistFailed
from agent.core.ids import Instant
from agent.decoding import decode_json
from agent.system.blocking import DiskRunner
from agent.system.processes.realtime import raise_thread_priority
from agent.system.text import shell_word

FORMAT = 1  # The format of the stored row. This version must not read a row in any other format.
SAVE_TIMEOUT_S = 5.0


class StoreError(Exception):
    """The state database cannot be read or written. The message names the file and the cause."""


@dataclass(frozen=True)
class LoadedState:
    """The state that the agent last saved, with the host's boot ID at the time of the save."""

    durable: DurableState
    boot_id: str
    # The version of the agent that saved the state. It is "" for the first release, or if nothing was saved.
    version: str = field(default="", compare=False)

    @property
    def is_from_first_release(self) -> bool:
        """Return whether the first release saved this state.

        That release stored no copy of its active configuration and always ran the configuration file.
        """
        return bool(self.boot_id) and not self.version


class Store:
    """The SQLite database that holds the core's durable state. The agent locks the file exclusively.

    `version` is the agent's version, which is saved with the state.
    """

    def __init__(self, path: Path, version: str, *, timeout_s: float = SAVE_TIMEOUT_S) -> None:
        self._path, self._version = path, version
        self._unknown_fields = dict[
            str, msgspec.Raw
        ]()  # Fields that only a later version knows; preserved on save.
        # The disk thread has real-time priority, because votes wait for it.
        self._disk = DiskRunner(timeout_s, raise_thread_priority)
        self._connection: sqlite3.Connection | None = None

    async def load(self) -> LoadedState:
        """Open or create the database and return the saved state. Raise StoreError on failure."""
        return await self._run_in_disk_thread(self._load)

    async def save(self, durable: DurableState, boot_id: str) -> None:
        """Save the state and return once it is on disk. Raise StoreError if the write fails or times out."""
        known = {member.name: getattr(durable, member.name) for member in fields(durable)}
        content = msgspec.json.encode(self._unknown_fields | known)
        await self._run_in_disk_thread(lambda: self._save(content, boot_id))

    async def close(self) -> None:
        """Close the database. A write that hangs is abandoned."""
        with suppress(OSError, sqlite3.Error):  # All saved state is already on disk.
            await self._disk.run(self._close)

    async def _run_in_disk_thread[T](self, work: Callable[[], T]) -> T:
        try:
            return await self._disk.run(work)
        # The disk is full or read-only, the file is locked, or I/O failed.
        except (sqlite3.OperationalError, sqlite3.InternalError) as error:
            raise StoreError(f"{self._path}: {error}") from error
        except (sqlite3.DatabaseError, msgspec.MsgspecError) as error:
            raise StoreError(_damaged_message(self._path, str(error))) from error
        except OSError as error:
            raise StoreError(f"{self._path}: {error.strerror}") from error

    def _load(self) -> LoadedState:
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        connection = self._open()
        row = connection.execute("SELECT format, boot_id, content, version FROM durable").fetchone()
        if row is None:
            return LoadedState(DurableState(), "")
        row_format, boot_id, content, version = row
        if row_format != FORMAT:
            writer = version or "another version"
            raise StoreError(
                f"{self._path} was written by kagemusha {writer} in format {row_format}, but this version "
                f"({self._version}) reads only format {FORMAT}. The file was not modified. "
                f"Reinstall {writer}."
            )
        durable = decode_json(content, type=DurableState)
        known = {member.name for member in fields(DurableState)}
        raw_fields = decode_json(content, type=dict[str, msgspec.Raw])
        self._unknown_fields = {name: value for name, value in raw_fields.items() if name not in known}
        return LoadedState(durable, boot_id, version or "")

    def _open(self) -> sqlite3.Connection:
        if self._connection is None:
            os.close(os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600))
            connection = sqlite3.connect(self._path, timeout=1, check_same_thread=False, isolation_level=None)
            try:
                # Exclusive mode needs no WAL index file, for which a full disk would have no space.
                # With `execute`, Python would report a full disk as an InternalError, like damage.
                connection.executescript(
                    "PRAGMA locking_mode=EXCLUSIVE; PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL"
                )
                connection.execute(
                    "CREATE TABLE IF NOT EXISTS durable (one INTEGER PRIMARY KEY CHECK (one = 1), "
                    "format INTEGER NOT NULL, boot_id TEXT NOT NULL, content BLOB NOT NULL)"
                )
                columns = [column for _, column, *_ in connection.execute("PRAGMA table_info(durable)")]
                # The first release lacks this column, and leaves it NULL when it saves.
                if "version" not in columns:
                    connection.execute("ALTER TABLE durable ADD COLUMN version TEXT")
            except sqlite3.Error:
                connection.close()
                raise
            self._connection = connection
            # An agent that fails to start never calls `close`. At exit, closing could wait for a hung write.
            weakref.finalize(self, connection.close).atexit = False
        return self._connection

    def _save(self, content: bytes, boot_id: str) -> None:
        self._open().execute(
            "INSERT OR REPLACE INTO durable (one, format, boot_id, content, version) VALUES (1, ?, ?, ?, ?)",
            (FORMAT, boot_id, content, self._version),
        )

    def _close(self) -> None:
        if self._connection is not None:
            self._connection.close()


def _damaged_message(path: Path, reason: str) -> str:
    return (
        f"{path} is damaged ({reason}). The file was not modified. If the other nodes are running, they have "
        f"the ownership records, so move the file away (mv {shell_word(path)} "
        f"{shell_word(path)}.damaged) and start the agent again."
    )


class StateWriter:
    """Saves the core's `Persist` effects to the store, one at a time, and reports each result to the core."""

    def __init__(
        self, store: Store, boot_id: str, clock_ms: Callable[[], Instant], feed: Callable[[Event], None]
    ) -> None:
        self._store, self._boot_id, self._clock_ms, self._feed = store, boot_id, clock_ms, feed
        self._pending: deque[Persist] = deque(maxlen=1)  # A newer record supersedes an unwritten one.
        self._has_pending = asyncio.Event()

    def enqueue(self, persist: Persist) -> None:
        """Queue a state record for writing, replacing any queued record whose write has not started."""
        self._pending.append(persist)
        self._has_pending.set()

    async def run(self) -> None:
        """Write queued state records and report `Persisted` or `PersistFailed` for each, until cancelled."""
        while True:
            await self._has_pending.wait()
            self._has_pending.clear()
            if not self._pending:
                continue
            persist = self._pending.popleft()
            try:
                await self._store.save(persist.durable, self._boot_id)
            except StoreError as error:
                self._feed(PersistFailed(self._clock_ms(), persist.serial, str(error)))
            else:
                self._feed(Persisted(self._clock_ms(), persist.serial))
