"""Captures a command's stdout and stderr in two small files instead of pipes.

A script may start a database and exit, and the database then inherits the script's stdout. With a pipe,
waiting for EOF would mean waiting for the database, and an agent restart would kill the database with
SIGPIPE. Files (see spool.py) have neither problem.

Invariants:
- Reads never wait for more output. A file is read only up to its current size.
- The amount of output that is held in memory, stored on disk, returned or logged is bounded, however much a
  script prints.
- A caller that needs the complete output gets all of it, or `IncompleteOutputError`.
"""

import os
import time
from collections.abc import Callable

from agent.process.spool import FILE_BYTES, PREALLOCATED_BYTES, Spool, shorten
from recovery_kits.sdk.output import IncompleteOutputError

Log = Callable[[str], None]

TAIL_BYTES = 4096  # the amount of trailing output that is included in an error
LINE_BYTES = 4096  # Longer lines are truncated in the log.
LINES_PER_S = 200  # the maximum number of lines logged per second for one command
_CHUNK = 1 << 16  # bytes per read


class LineLog:
    """Logs a command's output lines at a rate of at most `LINES_PER_S`, and counts the lines that it
    suppresses.
    """

    def __init__(self, log: Log | None) -> None:
        self._log = log
        self._second, self._logged, self._suppressed = 0, 0, 0

    def __call__(self, line: bytes) -> None:
        """Log one line, truncated to `LINE_BYTES`. Blank lines are skipped."""
        if self._log is None or not line.strip():
            return
        if (second := int(time.monotonic())) != self._second:
            self._second, self._logged = second, 0
        if self._logged == LINES_PER_S:
            self._suppressed += 1
            return
        self._logged += 1
        # A replacement character needs three bytes, so the line is measured after decoding.
        encoded = line[: LINE_BYTES + 1].decode(errors="replace").encode()
        ellipsis = " …" if len(encoded) > LINE_BYTES else ""
        self._log(encoded[:LINE_BYTES].decode(errors="ignore").rstrip() + ellipsis)

    def flush(self) -> None:
        """Log the number of lines that the rate limit has suppressed, if any."""
        if self._log is not None and self._suppressed:
            self._log(f"({self._suppressed} more lines of output were not logged)")
            self._suppressed = 0


class OutputFile:
    """A file that captures stdout or stderr of a command and of any daemon that the command starts.

    With `complete_up_to`, the file keeps all output up to that many bytes, instead of only the end.
    """

    def __init__(self, spool: Spool, name: str, lines: LineLog, complete_up_to: int | None = None) -> None:
        self._spool, self._name, self._lines = spool, name, lines
        self.file, self._path = spool.acquire(name)
        self._complete_up_to = complete_up_to
        if complete_up_to is not None and self._path is not None:
            spool.preserve(self._path)
        self._offset = 0
        self._partial_line = b""  # the last line, if its newline has not been written yet
        self.tail = b""

    def poll(self) -> None:
        """Log new output, and free the oldest part of the file if it has grown too large."""
        size = os.fstat(self.file).st_size  # Output that arrives during this poll is read by the next one.
        if size < self._offset:  # The script has truncated the file, as `> /dev/stderr` does.
            self._offset = 0
        self._offset = max(self._offset, size - FILE_BYTES)
        while self._offset < size and (chunk := self._read(self._offset, min(size, self._offset + _CHUNK))):
            self._offset += len(chunk)
            self._consume(chunk)
        if self._complete_up_to is None or size > self._complete_up_to:
            shorten(self.file, size)

    def check_size(self) -> None:
        """Raise IncompleteOutputError if the complete output is needed, and has exceeded its limit."""
        if self._complete_up_to is not None and self._offset > self._complete_up_to:
            raise IncompleteOutputError(f"{self._name} printed more than {self._complete_up_to:,} bytes")

    def flush(self) -> None:
        """Log the remaining output, including a final line without a newline."""
        self.poll()
        self._lines(self._partial_line)
        self._partial_line = b""

    def text(self) -> str:
        """Return the last `FILE_BYTES` bytes of the output, or all of it if `complete_up_to` is set."""
        if self._complete_up_to is None:
            return self._read(max(0, self._offset - FILE_BYTES), self._offset).decode(errors="replace")
        self.check_size()
        # The exit status of many programs does not show that a write has failed.
        if self._offset >= PREALLOCATED_BYTES and self._path is not None and _is_full(self.file):
            raise IncompleteOutputError(f"there is no space for the output of {self._name} in {self._path}")
        return self._read(0, self._offset).decode(errors="replace")

    def close(self) -> None:
        """Close the file and return it to the spool."""
        os.close(self.file)
        if self._path is not None:
            self._spool.release(self._path, self._name)

    def _read(self, begin: int, end: int) -> bytes:
        return os.pread(self.file, end - begin, begin)

    def _consume(self, chunk: bytes) -> None:
        self.tail = (self.tail + chunk)[-TAIL_BYTES:]
        *complete_lines, partial_line = (self._partial_line + chunk).split(b"\n")
        for line in complete_lines:
            self._lines(line)
        self._partial_line = partial_line[
            : LINE_BYTES + 1
        ]  # The extra byte lets `LineLog` detect truncation.


class Output:
    """The captured stdout and stderr of one command. The caller must always call `close`."""

    def __init__(self, spool: Spool, name: str, log: Log | None, complete_up_to: int | None = None) -> None:
        self._lines = LineLog(log)
        self.out = OutputFile(spool, name, self._lines, complete_up_to)
        self.err = OutputFile(spool, name, self._lines)

    def poll(self) -> None:
        """Log any new output on stdout and stderr. Raise IncompleteOutputError if stdout is too long."""
        self.out.poll()
        self.err.poll()
        self.out.check_size()

    def flush(self) -> None:
        """Log the remaining output after the command has exited."""
        self.out.flush()
        self.err.flush()
        self._lines.flush()

    def tail(self) -> str:
        """Return the last `TAIL_BYTES` of stdout followed by stderr, for use in an error message."""
        both = b"\n".join(part for part in (self.out.tail.rstrip(), self.err.tail.rstrip()) if part)
        return both[-TAIL_BYTES:].decode(errors="replace")

    def close(self) -> None:
        """Close the stdout and stderr files."""
        self.out.close()
        self.err.close()


def _is_full(file: int) -> bool:
    """Return whether the filesystem of a file has a size limit, and has reached it."""
    status = os.fstatvfs(file)
    return status.f_blocks > 0 and status.f_bfree == 0
