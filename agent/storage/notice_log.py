"""The log of notices (the events that `kage events` shows), kept in memory and in a file of bounded size.

Invariants:
- Notice IDs only increase, even across restarts and if the file is lost or damaged.
- The event loop never waits for the disk.
- A read or write error loses only history. Once the file is writable again, it is rewritten from memory.
- Notices that a later version wrote are shown and preserved, even if they contain unknown enum values.
"""

import asyncio
import logging
import os
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from agent.core.effects import Kind, Notice, Severity
from agent.core.enums import Action, Outcome, Reason
from agent.core.ids import NodeId
from agent.core.text.output import find_output
from agent.core.text.phrases import map_values
from agent.decoding import convert, decode_json
from agent.i18n import texts
from agent.system.blocking import DiskRunner
from agent.system.files.atomic_file import replace_file
from agent.system.log import mark_output

EVENTS_FILE = "events.jsonl"  # The log of this node, relative to the state directory.
MAX_NOTICES = 5_000  # The number of notices that are kept in memory.
FLUSH_INTERVAL_S = 0.5
RETRY_S = 10.0  # The delay before a failed write is retried.
DISK_TIMEOUT_S = 2.0
# The minimum jump in IDs at a restart, which matters if the clock was set back. It exceeds the number of
# unwritten notices that a crash can lose.
ID_GAP = 1_000

_log = logging.getLogger(__name__)
_LEVELS = {Severity.INFO: logging.INFO, Severity.WARNING: logging.WARNING, Severity.ALARM: logging.ERROR}
# The enum fields of a notice, each with the fallback for a value that only a later version knows.
_ENUM_FIELDS: dict[str, tuple[type[Enum], Enum | None]] = {
    "kind": (Kind, Kind.OTHER),
    "severity": (Severity, Severity.WARNING),
    "action": (Action, None),
    "outcome": (Outcome, None),
    "reason": (Reason, None),
}


class LoggedNotice(msgspec.Struct, frozen=True, omit_defaults=True):
    """A notice with its ID in the log, its wall-clock time and the node that emitted it."""

    id: int
    time: float  # seconds since the epoch
    node: NodeId
    notice: Notice
    later_kind: str = ""  # The original kind if only a later version knows it; `notice.kind` is then OTHER.
    # Whether its sentences are known to contain no output of an application (`agent.core.text.output`).
    separates_output: bool = False

    @property
    def kind(self) -> str:
        """Return the notice's kind as a string, including a kind that only a later version defines."""
        return self.later_kind or self.notice.kind.value


class _Line(msgspec.Struct):
    """A line of the log file with an untyped notice, so that lines from any agent version can be decoded."""

    id: int
    time: float
    node: NodeId
    notice: dict[str, Any]
    separates_output: bool = False


class FileContents(NamedTuple):
    """The result of reading the notice log file."""

    notices: Collection[LoggedNotice]  # The most recent notices, oldest first.
    newest_id: int
    lines: int
    truncated: bool  # Whether the last line is incomplete.


class NoticeLog:
    """A bounded, persistent log of this node's notices, or of the notices replicated from another node."""

    def __init__(self, path: Path, node: NodeId) -> None:
        self._path, self._node = path, node
        self._notices: deque[LoggedNotice] = deque(maxlen=MAX_NOTICES)
        self._next_id = 1
        self.loaded_id = 0  # The highest ID that a previous run of the agent wrote to the file.
        self.first_id = 1  # The first ID of this run of the agent.
        self._unwritten: deque[LoggedNotice] = deque(maxlen=MAX_NOTICES)
        self._added = asyncio.Event()  # Set while there are unwritten notices.
        self._lines_in_file = 0
        self._file_error = ""  # If not empty, the reason why the file is incomplete and must be rewritten.
        self._disk = DiskRunner(DISK_TIMEOUT_S)
        self._flush_lock = asyncio.Lock()
        self.on_add: Callable[[], None] = lambda: None
        self.redact: Callable[[str], str] = str  # Removes secrets from the text of a new notice.

    @property
    def last_id(self) -> int:
        """Return the ID just below the one that the next notice will get. It is 0 for a new, unloaded log."""
        return self._next_id - 1

    def add(self, notice: Notice, *, separates_output: bool = True) -> None:
        """Append a notice and write it to the service log.

        The notice is stored with its English text, so that agent versions that lack its message ID can show
        it.
        """
        phrase = map_values(notice.phrase, self.redact)
        notice = replace(notice, phrase=phrase, text=texts().render_event(phrase, self.redact(notice.text)))
        logged = LoggedNotice(
            self._next_id, time.time(), self._node, notice, separates_output=separates_output
        )
        self._next_id += 1
        self._notices.append(logged)
        self._unwritten.append(logged)
        self._added.set()
        subject = " ".join(str(part) for part in (notice.hierarchy, notice.tag, notice.peer) if part)
        text = mark_output(notice.text, find_output(phrase))
        _log.log(_LEVELS[notice.severity], "%s%s: %s", notice.kind.value, subject and f" {subject}", text)
        self.on_add()

    def add_replicated(self, logged: LoggedNotice) -> None:
        """Append a notice that was replicated from another node, keeping its ID and time."""
        self._notices.append(logged)
        self._unwritten.append(logged)
        self._added.set()

    def newest(self, limit: int, after: int = 0) -> list[LoggedNotice]:
        """Return the latest `limit` notices, oldest first.

        If `after` is not 0, return the first `limit` notices with a higher ID instead.
        """
        if after:
            return [logged for logged in self._notices if logged.id > after][:limit]
        return list(self._notices)[-limit:]

    def all(self) -> Iterator[LoggedNotice]:
        """Return an iterator over a snapshot of all notices in memory, oldest first."""
        return iter(tuple(self._notices))

    async def load(self) -> None:
        """Load the notices of the agent's previous runs from the file, and choose the next ID."""
        try:
            contents = await self._disk.run(lambda: read_notice_file(self._path))
        except OSError as error:
            _log.warning("Cannot read %s, so earlier events are not shown: %s", self._path, error.strerror)
            self._next_id = self.first_id = _unused_id()
            return
        if (
            contents.truncated
        ):  # Force a rewrite, because an appended notice would merge with the broken line.
            self._file_error = "the last line is truncated"
        self._notices.extend(contents.notices)
        self._lines_in_file = contents.lines
        self.loaded_id = contents.newest_id
        self._next_id = self.first_id = max(
            contents.newest_id + ID_GAP if contents.newest_id else 1, _unused_id()
        )

    async def run(self) -> None:
        """Write new notices to the file in batches, and retry failed writes, until cancelled."""
        while True:
            if not self._file_error:
                await self._added.wait()
            await asyncio.sleep(RETRY_S if self._file_error else FLUSH_INTERVAL_S)
            await self.flush()

    async def flush(self) -> None:
        """Write all pending notices to the file. A write error is logged, and the write is retried later."""
        async with self._flush_lock:
            if self._unwritten or self._file_error:
                await self._flush()

    async def _flush(self) -> None:
        batch = list(self._unwritten)
        self._unwritten.clear()
        self._added.clear()
        rewrite = bool(self._file_error) or self._lines_in_file + len(batch) > 2 * MAX_NOTICES
        notices = list(self._notices) if rewrite else batch
        try:
            await self._disk.run(lambda: self._write(notices, rewrite=rewrite))
        except OSError as error:
            if (reason := str(error.strerror)) != self._file_error:
                _log.warning("Cannot write %s, so events are kept only in memory: %s", self._path, reason)
            self._file_error = reason
            return
        self._file_error = ""
        self._lines_in_file = len(notices) + (0 if rewrite else self._lines_in_file)

    def _write(self, notices: list[LoggedNotice], *, rewrite: bool) -> None:
        content = b"".join(encode_notice(logged) + b"\n" for logged in notices)
        if rewrite:
            replace_file(self._path, content)
            return
        handle = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        with os.fdopen(handle, "wb") as file:
            file.write(content)


def read_notice_file(path: Path) -> FileContents:
    """Return the notices in a log file, which may be missing. Performs blocking disk I/O."""
    content = path.read_bytes() if path.exists() else b""
    newest, lines, notices = 0, content.splitlines(), deque[LoggedNotice](maxlen=MAX_NOTICES)
    for line in lines:
        try:
            decoded = decode_json(line, type=_Line)
            newest = max(newest, decoded.id)
            notices.append(_to_notice(decoded))
        except msgspec.MsgspecError, UnicodeDecodeError:
            continue  # Skip a line that a crash truncated.
    return FileContents(notices, newest, len(lines), bool(content) and not content.endswith(b"\n"))


def _unused_id() -> int:
    """Return the time in milliseconds, for use as a notice ID.

    It exceeds all earlier IDs unless the node emitted more than 1,000 notices per second or the clock was set
    back.
    """
    return time.time_ns() // 1_000_000


def _to_notice(line: _Line) -> LoggedNotice:
    """Convert a line from any agent version to a notice, replacing unknown enum values with fallbacks.

    Raise msgspec.ValidationError if the line is malformed.
    """
    fields, later_kind = dict(line.notice), ""
    if fields.get("kind") == Kind.ACTION_FINISHED.value and not fields.get("outcome"):
        # Early versions recorded the outcome only in the text: "restore: failed: no such device".
        fields["outcome"] = str(fields.get("text")).partition(": ")[2].partition(": ")[0]
    for name, (enum_type, fallback) in _ENUM_FIELDS.items():
        value = fields.get(name)
        if isinstance(value, str) and all(value != member.value for member in enum_type):
            fields[name] = fallback and fallback.value
            later_kind = value if name == "kind" else later_kind
    return LoggedNotice(
        line.id, line.time, line.node, convert(fields, Notice), later_kind, line.separates_output
    )


def decode_notice(line: bytes | msgspec.Raw) -> LoggedNotice:
    """Decode a notice that any agent version wrote.

    Raise msgspec.MsgspecError or UnicodeDecodeError if the line is malformed.
    """
    return _to_notice(decode_json(line, type=_Line))


def encode_notice(logged: LoggedNotice) -> bytes:
    """Encode a notice as one line of JSON without a newline, restoring a kind from a later version."""
    if not logged.later_kind:
        return msgspec.json.encode(logged)
    line = msgspec.to_builtins(logged)
    line["notice"]["kind"] = line.pop("later_kind")
    return msgspec.json.encode(line)
