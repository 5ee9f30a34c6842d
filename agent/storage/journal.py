"""Records every event that the core receives in rotating files, so that `kage replay` can replay an incident.

Invariants:
- Each file starts with a snapshot of the node's state and has no gaps, so it can be replayed on its own.
- There are at most `MAX_FILES` files of about `FILE_BYTES` each.
- The event loop never waits for the disk.
- Events that cannot be written are dropped with a warning. A new file is started when writing resumes.
"""

import logging
import os
import threading
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import wait
from contextlib import suppress
from io import BufferedWriter
from pathlib import Path

from agent.core.effects import Effect
from agent.core.events import Event
from agent.core.state import NodeState
from agent.storage.journal_codec import encode_entry, encode_header
from agent.system.threads import start_background_thread

FILE_BYTES = 8 * 1024 * 1024
MAX_FILES = 4
FLUSH_INTERVAL_S = 1.0
RETRY_S = 60.0  # The delay after a write error before a new file is started.
_MAX_QUEUED_LINES = 10_000  # The maximum number of lines that wait for the writer thread.
_NEW_FILE = b"\n"  # The prefix that marks a queued line as a header. No JSON line starts with it.

_log = logging.getLogger(__name__)


def last_written(directory: Path) -> float | None:
    """Return when the journal in `directory` was last written, in seconds since the epoch, or None if never.

    The result is within a second or two of the last time that the agent was running.
    """
    path = directory / "journal-0.jsonl"
    return path.stat().st_mtime if path.exists() else None


def has_recorded_stop(directory: Path) -> bool:
    """Return whether the journal's last run was asked to stop. Raise OSError if there is no journal."""
    with (directory / "journal-0.jsonl").open("rb") as file:
        return b'"stopping":true' in file.readline() or any(b'"kind":"Stopping"' in line for line in file)


class Journal:
    """Writes the core's events to rotating files in a background thread.

    The current file is journal-0.jsonl, and files with higher numbers are older.
    """

    def __init__(
        self, directory: Path, version: str, *, file_bytes: int = FILE_BYTES, retry_s: float = RETRY_S
    ) -> None:
        self._directory, self._version = directory, version
        self._file_bytes, self._retry_s = file_bytes, retry_s
        self._lines = deque[bytes]()  # Only the event loop appends, and only the writer thread removes.
        # The number of bytes queued since the last header, and whether a new file must be started.
        self._written, self._needs_new_file = 0, True
        self._new_file_at = 0.0  # The earliest monotonic time at which that file may be started.
        self._dropped = 0
        self._last_error = ""
        self._closing = threading.Event()
        self._writer = start_background_thread("journal", self._run_writer)

    def before_step(self, state: NodeState) -> None:
        """Start a new journal file with a snapshot of `state` if due. Call this before each core step."""
        due = (
            time.monotonic() >= self._new_file_at
            if self._needs_new_file
            else self._written > self._file_bytes
        )
        if due:
            self._needs_new_file, self._written = False, 0
            self._enqueue(_NEW_FILE + encode_header(self._version, state))

    def after_step(self, event: Event, effects: Sequence[Effect]) -> None:
        """Record an event and the checksum of its effects. Call this after each step of the core."""
        if self._needs_new_file:  # Drop the event, because a file cannot be replayed past a gap.
            self._dropped += 1
        else:
            self._enqueue(encode_entry(event, effects))

    def close(self) -> None:
        """Stop the writer thread, waiting up to one second for it to write the queued lines."""
        self._closing.set()
        wait([self._writer], 1.0)

    def _enqueue(self, line: bytes) -> None:
        self._written += len(line) + 1
        if len(self._lines) < _MAX_QUEUED_LINES:
            self._lines.append(line)
        else:
            self._dropped += 1
            self._needs_new_file = True

    def _run_writer(self) -> None:
        file: BufferedWriter | None = None
        closing = False
        while not closing:
            closing = self._closing.wait(FLUSH_INTERVAL_S)
            try:
                file = self._write_queued(file)
            except OSError as error:
                self._log_error(error)
                self._new_file_at, self._needs_new_file = time.monotonic() + self._retry_s, True
                _close(file)
                file = None
        _close(file)

    def _write_queued(self, file: BufferedWriter | None) -> BufferedWriter | None:
        for _ in range(len(self._lines)):
            line = self._lines.popleft()
            if line.startswith(_NEW_FILE):
                _close(file)
                file = self._start_file(line.removeprefix(_NEW_FILE))
            elif file is not None:
                file.write(line + b"\n")
        if file is not None:
            file.flush()
        return file

    def _start_file(self, header: bytes) -> BufferedWriter:
        """Create the next journal file with `header`, rotate the older files, and return the open file.

        The rotation happens only after the header is written, so a full disk does not delete any history.
        """
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        temporary = self._directory / "journal.new"
        file = open(temporary, "wb", opener=_open_private)  # noqa: SIM115 (stays open; Path.open takes no opener)
        try:
            file.write(header + b"\n")
            file.flush()
            for number in reversed(range(MAX_FILES - 1)):
                path = self._directory / f"journal-{number}.jsonl"
                if path.exists():
                    path.replace(self._directory / f"journal-{number + 1}.jsonl")
            temporary.replace(self._directory / "journal-0.jsonl")
        except OSError:
            _close(file)
            raise
        if self._dropped:
            _log.warning("The event journal has resumed after dropping %d events.", self._dropped)
        self._dropped, self._last_error = 0, ""
        return file

    def _log_error(self, error: OSError) -> None:
        if str(error) != self._last_error:
            self._last_error = str(error)
            _log.warning(
                "Cannot write the event journal, so `kage replay` will not cover this period: %s", error
            )


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _close(file: BufferedWriter | None) -> None:
    if file is not None:
        with suppress(OSError):  # Buffered data is lost, but the write error has already been logged.
            file.close()
