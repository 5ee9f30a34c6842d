"""The agent's logging, which writes from a background thread so that the event loop never blocks.

Invariants:
- A blocked system journal does not delay heartbeats.
- The queue of log records is bounded. Records that do not fit are dropped, and their number is logged as soon
  as writing resumes.
"""

from __future__ import annotations

import logging
import logging.handlers
import os
import queue
import threading
from contextlib import suppress

from agent.system import sd_notify
from agent.system.realtime import precede
from agent.system.text import one_entry

MOST_WAITING = 1_000
LAST_WORDS_S = 1.0  # How long the process waits at exit for queued records to be written.


def begin() -> None:
    """Configure logging: to the systemd journal, with priorities, if it is available, and otherwise to
    stderr.
    """
    root_logger = logging.getLogger()
    root_logger.setLevel(logging.INFO)
    root_logger.addHandler(Beside(_handler()))
    logging.getLogger("uvicorn").setLevel(logging.WARNING)


class Beside(logging.handlers.QueueHandler):
    """A logging handler that queues records and passes them to another handler in a background thread."""

    queue: queue.Queue[logging.LogRecord]

    def __init__(self, handler: logging.Handler, most: int = MOST_WAITING) -> None:
        super().__init__(queue.Queue(most))
        self._handler, self._lost = handler, 0
        threading.Thread(target=self._write, name="log", daemon=True).start()

    def enqueue(self, record: logging.LogRecord) -> None:
        """Queue a record without blocking. If the queue is full, drop the record and count it."""
        try:
            self.queue.put_nowait(record)
        except queue.Full:
            self._lost += 1

    def flush(self) -> None:
        """Wait up to `FLUSH_TIMEOUT_S` for all queued records to be written. `logging` calls this at exit."""
        with self.queue.all_tasks_done:
            self.queue.all_tasks_done.wait_for(lambda: not self.queue.unfinished_tasks, LAST_WORDS_S)

    def _write(self) -> None:
        while True:
            record = self.queue.get()
            precede()  # This thread must not be starved of CPU time while it holds the GIL.
            if self._lost:
                text, self._lost = f"Dropped {self._lost} log lines because writing the log was blocked.", 0
                self._handler.emit(logging.LogRecord("log", logging.WARNING, "", 0, text, (), None))
            self._handler.emit(record)  # Bypass the handler's lock, which process exit would wait for.
            self.queue.task_done()


class Stderr(logging.Handler):
    """A logging handler that writes directly to file descriptor 2.

    It bypasses `sys.stderr`, whose lock could block the process from exiting.
    """

    def emit(self, record: logging.LogRecord) -> None:
        """Write one record, including any traceback.

        Continuation lines are indented, so that a script's output cannot be mistaken for another log entry.
        """
        remaining = memoryview(f"{one_entry(self.format(record))}\n".encode())
        with suppress(OSError):  # The reader of stderr may be gone.
            while remaining:
                remaining = remaining[os.write(2, remaining) :]


def _handler() -> logging.Handler:
    try:
        from systemd.journal import JournalHandler  # noqa: PLC0415 (systemd-python is optional)
    except ImportError:
        JournalHandler = None  # noqa: N806
    if JournalHandler is not None and sd_notify.under_systemd():
        journal: logging.Handler = JournalHandler(SYSLOG_IDENTIFIER="kagemusha")
        return journal
    handler = Stderr()
    line = "%(asctime)s.%(msecs)03d %(levelname)s %(message)s"
    handler.setFormatter(logging.Formatter(line, "%H:%M:%S"))
    return handler
