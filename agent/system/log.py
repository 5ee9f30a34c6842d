"""The agent's log, written beside the event loop.

Keeps: a journal that hangs holds no heartbeat up. Lines wait for it, up to a number; further ones are
lost, and counted in the next line that can be written.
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

MOST_WAITING = 1_000  # lines
LAST_WORDS_S = 1.0  # for what still waits when the process ends


def begin() -> None:
    """To the journal with its priorities where there is one, else to stderr."""
    everything = logging.getLogger()
    everything.setLevel(logging.INFO)
    everything.addHandler(Beside(_handler()))
    logging.getLogger("uvicorn").setLevel(logging.WARNING)


class Beside(logging.handlers.QueueHandler):
    """Hands each line to another handler, in a thread."""

    queue: queue.Queue[logging.LogRecord]

    def __init__(self, handler: logging.Handler, most: int = MOST_WAITING) -> None:
        super().__init__(queue.Queue(most))
        self._handler, self._lost = handler, 0
        threading.Thread(target=self._write, name="log", daemon=True).start()

    def enqueue(self, record: logging.LogRecord) -> None:
        """Never waits."""
        try:
            self.queue.put_nowait(record)
        except queue.Full:
            self._lost += 1

    def flush(self) -> None:
        """Wait until all is written, for a moment at most; logging calls it when the process ends."""
        with self.queue.all_tasks_done:
            self.queue.all_tasks_done.wait_for(lambda: not self.queue.unfinished_tasks, LAST_WORDS_S)

    def _write(self) -> None:
        while True:
            record = self.queue.get()
            precede()  # whoever holds the interpreter's lock must get a processor
            if self._lost:
                text, self._lost = f"{self._lost} lines of this log are lost: writing it was blocked", 0
                self._handler.emit(logging.LogRecord("log", logging.WARNING, "", 0, text, (), None))
            self._handler.emit(record)  # without its lock, which the end of the process would wait for
            self.queue.task_done()


class Stderr(logging.Handler):
    """Writes past `sys.stderr`, whose lock the end of the process would wait for."""

    def emit(self, record: logging.LogRecord) -> None:
        """One line, and a traceback if it has one; what a script printed begins no other."""
        left = memoryview(f"{one_entry(self.format(record))}\n".encode())
        with suppress(OSError):  # nobody reads it any more
            while left:
                left = left[os.write(2, left) :]


def _handler() -> logging.Handler:
    try:
        from systemd.journal import JournalHandler  # noqa: PLC0415 (only where systemd-python is installed)
    except ImportError:
        JournalHandler = None  # noqa: N806
    if JournalHandler is not None and sd_notify.under_systemd():
        journal: logging.Handler = JournalHandler(SYSLOG_IDENTIFIER="kagemusha")
        return journal
    handler = Stderr()
    line = "%(asctime)s.%(msecs)03d %(levelname)s %(message)s"
    handler.setFormatter(logging.Formatter(line, "%H:%M:%S"))
    return handler
