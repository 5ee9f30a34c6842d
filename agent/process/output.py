"""What a command prints, kept in two small files instead of pipes.

A script may start a database and end, and the database keeps the script's stdout. With a pipe, waiting
for its end would wait for the database, and a restart of the agent would kill the database by SIGPIPE.
A file has neither fault (spool.py). Invariants:
- nothing here waits: files are read as far as they go;
- what is kept in memory and on disk, returned or logged is bounded, whatever a script prints.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable

from agent.process.spool import FILE_BYTES, Spool, shorten

Log = Callable[[str], None]

TAIL_BYTES = 4096  # of the output, for an error
LINE_BYTES = 4096  # longer lines are cut in the log
LINES_PER_S = 200  # logged of one command
_CHUNK = 1 << 16  # bytes read at once


class LineLog:
    """Hands lines on, `LINES_PER_S` at most, and says how many it kept to itself."""

    def __init__(self, log: Log | None) -> None:
        self._log = log
        self._second, self._logged, self._left_out = 0, 0, 0

    def __call__(self, line: bytes) -> None:
        """Log one line, cut to LINE_BYTES; blank ones are dropped."""
        if self._log is None or not line.strip():
            return
        if (second := int(time.monotonic())) != self._second:
            self._second, self._logged = second, 0
        if self._logged == LINES_PER_S:
            self._left_out += 1
            return
        self._logged += 1
        cut = " …" if len(line) > LINE_BYTES else ""
        self._log(line[:LINE_BYTES].decode(errors="replace").rstrip() + cut)

    def end(self) -> None:
        """Tell how much was left out."""
        if self._log is not None and self._left_out:
            self._log(f"({self._left_out} more lines were printed than are logged)")
            self._left_out = 0


class OutputFile:
    """One file that a command, and whatever it leaves behind, appends to."""

    def __init__(self, spool: Spool, name: str, lines: LineLog) -> None:
        self._spool, self._name, self._lines = spool, name, lines
        self.file, self._path = spool.take(name)
        self._offset = 0
        self._unended = b""  # a line whose end hasn't come
        self.tail = b""

    def poll(self) -> None:
        """Log what is new, and shorten the file when it has grown too large."""
        size = os.fstat(self.file).st_size  # what comes while this is read waits for the next poll
        if size < self._offset:  # the script itself truncated it, as `> /dev/stderr` does
            self._offset = 0
        self._offset = max(self._offset, size - FILE_BYTES)
        while self._offset < size and (chunk := self._read(self._offset, min(size, self._offset + _CHUNK))):
            self._offset += len(chunk)
            self._take(chunk)
        shorten(self.file, size)

    def end(self) -> None:
        """Log what is left, with or without an end of line."""
        self.poll()
        self._lines(self._unended)
        self._unended = b""

    def text(self) -> str:
        """All that was printed; only its end when that is more than FILE_BYTES."""
        begin = max(0, self._offset - FILE_BYTES)
        return self._read(begin, self._offset).decode(errors="replace")

    def close(self) -> None:
        """Let go of the file."""
        os.close(self.file)
        if self._path is not None:
            self._spool.give_back(self._path, self._name)

    def _read(self, begin: int, end: int) -> bytes:
        return os.pread(self.file, end - begin, begin)

    def _take(self, chunk: bytes) -> None:
        self.tail = (self.tail + chunk)[-TAIL_BYTES:]
        *ended, unended = (self._unended + chunk).split(b"\n")
        for line in ended:
            self._lines(line)
        self._unended = unended[: LINE_BYTES + 1]  # one more, so that the log says that it was cut


class Output:
    """Stdout and stderr of one command. Call `close` in any case."""

    def __init__(self, spool: Spool, name: str, log: Log | None) -> None:
        self._lines = LineLog(log)
        self.out = OutputFile(spool, name, self._lines)
        self.err = OutputFile(spool, name, self._lines)

    def poll(self) -> None:
        """Log what is new."""
        self.out.poll()
        self.err.poll()

    def end(self) -> None:
        """The command has ended: log the rest."""
        self.out.end()
        self.err.end()
        self._lines.end()

    def tail(self) -> str:
        """The end of what was printed, at most TAIL_BYTES, for an error: stderr last."""
        both = b"\n".join(part for part in (self.out.tail.rstrip(), self.err.tail.rstrip()) if part)
        return both[-TAIL_BYTES:].decode(errors="replace")

    def close(self) -> None:
        """Let go of both files."""
        self.out.close()
        self.err.close()
