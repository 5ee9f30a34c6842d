"""The agent's logging, which writes from a background thread so that the event loop never blocks.

Invariants:
- A blocked system journal does not delay heartbeats.
- The queue of log records is bounded. Records that do not fit are dropped, and their number is logged as soon
  as writing resumes.
- The output of an application, a script or a check ends its entry, and follows `OUTPUT_MARK`, so that a
  support bundle can omit it.
"""

import logging
import logging.handlers
import os
import queue
import threading
from collections.abc import Callable
from contextlib import suppress

from agent.system.processes.realtime import raise_thread_priority
from agent.system.systemd import sd_notify
from agent.system.text import log_entry

MAX_QUEUED_RECORDS = 1_000
FLUSH_TIMEOUT_S = 1.0  # How long the process waits at exit for queued records to be written.
OUTPUT_MARK = " | "


def mark_output(text: str, output: str) -> str:
    """Return a log message that ends with the output of an application, a script or a check, if any."""
    return f"{text}{OUTPUT_MARK}{output}" if output else text


def configure() -> None:
    """Configure logging: to the systemd journal, with priorities, if it is available, and otherwise to
    stderr.
    """
    root_logger = logging.getLogger()
    root_logger.setLevel(logging.INFO)
    root_logger.addHandler(BackgroundHandler(_handler()))
    logging.getLogger("uvicorn").setLevel(logging.WARNING)


def set_redactor(redact: Callable[[str], str]) -> None:
    """Pass every later log message, including its traceback, through `redact`."""
    for handler in logging.getLogger().handlers:
        if isinstance(handler, BackgroundHandler):
            handler.redact = redact


class BackgroundHandler(logging.handlers.QueueHandler):
    """A logging handler that queues records and passes them to another handler in a background thread."""

    queue: queue.Queue[logging.LogRecord]

    def __init__(self, handler: logging.Handler, max_queued: int = MAX_QUEUED_RECORDS) -> None:
        super().__init__(queue.Queue(max_queued))
        self._handler, self._dropped = handler, 0
        self.redact: Callable[[str], str] = str
        threading.Thread(target=self._write, name="log", daemon=True).start()

    def format(self, record: logging.LogRecord) -> str:
        """Return the message and traceback of a record, without secrets."""
        return self.redact(super().format(record))

    def enqueue(self, record: logging.LogRecord) -> None:
        """Queue a record without blocking. If the queue is full, drop the record and count it."""
        try:
            self.queue.put_nowait(record)
        except queue.Full:
            self._dropped += 1

    def flush(self) -> None:
        """Wait up to `FLUSH_TIMEOUT_S` for all queued records to be written. `logging` calls this at exit."""
        with self.queue.all_tasks_done:
            self.queue.all_tasks_done.wait_for(lambda: not self.queue.unfinished_tasks, FLUSH_TIMEOUT_S)

    def _write(self) -> None:
        while True:
            record = self.queue.get()
            raise_thread_priority()  # This thread must not be starved of CPU time while it holds the GIL.
            if self._dropped:
                text, self._dropped = (
                    f"Dropped {self._dropped} log lines because writing the log was blocked.",
                    0,
                )
                self._handler.emit(logging.LogRecord("log", logging.WARNING, "", 0, text, (), None))
            self._handler.emit(record)  # Bypass the handler's lock, which process exit would wait for.
            self.queue.task_done()


class StderrHandler(logging.Handler):
    """A logging handler that writes directly to file descriptor 2.

    It bypasses `sys.stderr`, whose lock could block the process from exiting.
    """

    def emit(self, record: logging.LogRecord) -> None:
        """Write one record, including any traceback.

        Continuation lines are indented, so that a script's output cannot be mistaken for another log entry.
        """
        remaining = memoryview(f"{log_entry(self.format(record))}\n".encode())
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
    handler = StderrHandler()
    line = "%(asctime)s.%(msecs)03d %(levelname)s %(message)s"
    handler.setFormatter(logging.Formatter(line, "%H:%M:%S"))
    return handler
