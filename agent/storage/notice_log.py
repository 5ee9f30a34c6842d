"""What people are told: the newest notices in memory, and the same in a bounded file.

Keeps: ids only go up, also over restarts and whatever became of the file; the event loop never waits for the
disk; a file that can't be written or read costs history and nothing else, and has all of it again once it
can; what a later version wrote is told and kept, whether or not its words are known here.
"""

from __future__ import annotations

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
from agent.i18n import texts
from agent.system.atomic_file import replace_file
from agent.system.blocking import Disk

KEPT = 5_000  # notices
WRITE_EVERY_S = 0.5
RETRY_S = 10.0  # after a failure
DISK_LIMIT_S = 2.0
ID_GAP = 1_000  # after a restart, where the clock was set back: more than a crash can have kept from the file

_log = logging.getLogger(__name__)
_LEVELS = {Severity.INFO: logging.INFO, Severity.WARNING: logging.WARNING, Severity.ALARM: logging.ERROR}
# The words of a notice, and what stands for one that only a later version knows.
_WORDS: dict[str, tuple[type[Enum], Enum | None]] = {
    "kind": (Kind, Kind.OTHER),
    "severity": (Severity, Severity.WARNING),
    "action": (Action, None),
    "outcome": (Outcome, None),
    "reason": (Reason, None),
}


class LoggedNotice(msgspec.Struct, frozen=True, omit_defaults=True):
    """A notice with its place in the log and the time on the wall."""

    id: int
    time: float  # seconds since the epoch
    node: NodeId
    notice: Notice
    later_kind: str = ""  # a later version's word, where the notice's kind is OTHER

    @property
    def kind(self) -> str:
        """The word for what it is about."""
        return self.later_kind or self.notice.kind.value


class _Line(msgspec.Struct):
    """As any version writes it."""

    id: int
    time: float
    node: NodeId
    notice: dict[str, Any]


class _Found(NamedTuple):
    """What a file holds."""

    notices: Collection[LoggedNotice]  # the newest, oldest first
    newest_id: int
    lines: int
    cut_off: bool  # its last line


class NoticeLog:
    """The notices of this node; or copies of what others told."""

    def __init__(self, path: Path, node: NodeId) -> None:
        self._path, self._node = path, node
        self._kept: deque[LoggedNotice] = deque(maxlen=KEPT)
        self._next_id = 1
        self.loaded_id = 0  # the newest that an earlier life left here
        self.first_id = 1  # of this life
        self._unwritten: deque[LoggedNotice] = deque(maxlen=KEPT)
        self._added = asyncio.Event()  # something is unwritten
        self._lines_in_file = 0
        self._complaint = ""  # not empty: the file lacks something
        self._disk = Disk(DISK_LIMIT_S)
        self._one_at_a_time = asyncio.Lock()
        self.on_add: Callable[[], None] = lambda: None

    @property
    def last_id(self) -> int:
        """The next notice gets a higher one; 0 before the first."""
        return self._next_id - 1

    def add(self, notice: Notice) -> None:
        """Keep it with its English text, which every version can show, and say it in the service's log."""
        notice = replace(notice, text=texts().event(notice.phrase, notice.text))
        logged = LoggedNotice(self._next_id, time.time(), self._node, notice)
        self._next_id += 1
        self._kept.append(logged)
        self._unwritten.append(logged)
        self._added.set()
        about = " ".join(str(each) for each in (notice.hierarchy, notice.tag, notice.peer) if each)
        _log.log(_LEVELS[notice.severity], "%s%s: %s", notice.kind.value, about and f" {about}", notice.text)
        self.on_add()

    def take(self, told: LoggedNotice) -> None:
        """Keep what another node has told."""
        self._kept.append(told)
        self._unwritten.append(told)
        self._added.set()

    def newest(self, limit: int, after: int = 0) -> list[LoggedNotice]:
        """At most `limit`, oldest first; with `after` > 0 the next ones above that id."""
        if after:
            return [each for each in self._kept if each.id > after][:limit]
        return list(self._kept)[-limit:]

    def all(self) -> Iterator[LoggedNotice]:
        """Every notice kept, oldest first."""
        return iter(tuple(self._kept))

    async def load(self) -> None:
        """Take up what an earlier life of the agent wrote."""
        try:
            found = await self._disk.do(self._read)
        except OSError as error:
            _log.warning("%s can't be read, so earlier events aren't shown: %s", self._path, error.strerror)
            self._next_id = self.first_id = _unused_id()
            return
        if found.cut_off:  # what is appended would be lost with that line
            self._complaint = "its last line was cut off"
        self._kept.extend(found.notices)
        self._lines_in_file = found.lines
        self.loaded_id = found.newest_id
        self._next_id = self.first_id = max(found.newest_id + ID_GAP if found.newest_id else 1, _unused_id())

    async def run(self) -> None:
        """Write what was added soon after, and several at once, until cancelled."""
        while True:
            if not self._complaint:
                await self._added.wait()
            await asyncio.sleep(RETRY_S if self._complaint else WRITE_EVERY_S)
            await self.flush()

    async def flush(self) -> None:
        """Write what was added."""
        async with self._one_at_a_time:
            if self._unwritten or self._complaint:
                await self._flush()

    async def _flush(self) -> None:
        batch = list(self._unwritten)
        self._unwritten.clear()
        self._added.clear()
        anew = bool(self._complaint) or self._lines_in_file + len(batch) > 2 * KEPT
        notices = list(self._kept) if anew else batch
        try:
            await self._disk.do(lambda: self._write(notices, anew=anew))
        except OSError as error:
            if (why := str(error.strerror)) != self._complaint:
                _log.warning("%s: events are kept in memory only: %s", self._path, why)
            self._complaint = why
            return
        self._complaint = ""
        self._lines_in_file = len(notices) + (0 if anew else self._lines_in_file)

    def _read(self) -> _Found:
        content = self._path.read_bytes() if self._path.exists() else b""
        newest, lines, notices = 0, content.splitlines(), deque[LoggedNotice](maxlen=KEPT)
        for line in lines:
            try:
                read = msgspec.json.decode(line, type=_Line)
                newest = max(newest, read.id)
                notices.append(_understood(read))
            except (msgspec.MsgspecError, UnicodeDecodeError):
                continue  # cut off by a crash: one line less of history
        return _Found(notices, newest, len(lines), bool(content) and not content.endswith(b"\n"))

    def _write(self, notices: list[LoggedNotice], *, anew: bool) -> None:
        content = b"".join(encode_notice(each) + b"\n" for each in notices)
        if anew:
            replace_file(self._path, content)
            return
        handle = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        with os.fdopen(handle, "wb") as file:
            file.write(content)


def _unused_id() -> int:
    """Above any that was ever told, unless the node told a thousand notices a second."""
    return time.time_ns() // 1_000_000


def _understood(line: _Line) -> LoggedNotice:
    """Raises msgspec.ValidationError for what no version writes."""
    said, later_kind = dict(line.notice), ""
    if said.get("kind") == Kind.ACTION_FINISHED.value and not said.get("outcome"):
        # The first versions told it in the text alone: "restore: failed: no such device".
        said["outcome"] = str(said.get("text")).partition(": ")[2].partition(": ")[0]
    for name, (words, instead) in _WORDS.items():
        word = said.get(name)
        if isinstance(word, str) and all(word != known.value for known in words):
            said[name] = instead and instead.value
            later_kind = word if name == "kind" else later_kind
    return LoggedNotice(line.id, line.time, line.node, msgspec.convert(said, Notice), later_kind)


def decode_notice(line: bytes | msgspec.Raw) -> LoggedNotice:
    """As any version writes it; raises msgspec.MsgspecError or UnicodeDecodeError for what none does."""
    return _understood(msgspec.json.decode(line, type=_Line))


def encode_notice(logged: LoggedNotice) -> bytes:
    """A line of the file, without its end."""
    if not logged.later_kind:
        return msgspec.json.encode(logged)
    line = msgspec.to_builtins(logged)
    line["notice"]["kind"] = line.pop("later_kind")
    return msgspec.json.encode(line)
