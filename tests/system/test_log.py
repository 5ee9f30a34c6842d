"""The log is written beside the event loop, which it never holds up."""

from __future__ import annotations

import logging
import os
import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest

from agent.system.log import Beside

# The pipe behind stderr is never read, as when journald hangs; the program goes on to its end.
HELD_UP = """
import logging, sys
from agent.runtime import logs
logs.begin()
for number in range(5_000):
    logging.info("%d %s", number, "x" * 100)
print("went on")
"""


class Held(logging.Handler):
    """Writes nothing until `free` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.free, self.said = threading.Event(), list[str]()

    def emit(self, record: logging.LogRecord) -> None:
        self.free.wait(30)
        self.said.append(f"{record.levelname} {record.getMessage()}")


@pytest.fixture
def held() -> Iterator[Held]:
    handler = Held()
    yield handler
    handler.free.set()


def test_lines_wait_for_a_log_that_is_held_up_and_what_is_too_much_is_counted(held: Held) -> None:
    log, beside = logging.getLogger("held up"), Beside(held, most=3)
    log.propagate = False
    log.setLevel(logging.INFO)
    log.addHandler(beside)
    for number in range(10):
        log.info("line %d", number)
    assert not held.said
    held.free.set()
    beside.flush()
    (lost,) = [each for each in held.said if "lost" in each]
    kept = [each for each in held.said if each != lost]
    assert kept == [f"INFO line {number}" for number in range(len(kept))]
    assert lost == f"WARNING {10 - len(kept)} lines of this log are lost: writing it was blocked"


def test_a_process_goes_on_and_ends_while_nobody_takes_its_log() -> None:
    reader, writer = os.pipe()
    try:
        argv = [sys.executable, "-c", HELD_UP]
        done = subprocess.run(argv, stdout=subprocess.PIPE, stderr=writer, timeout=30, check=True)
    finally:
        os.close(reader)
        os.close(writer)
    assert done.stdout == b"went on\n"


def test_the_last_line_before_the_end_is_written() -> None:
    program = "import logging; from agent.runtime import logs; logs.begin(); logging.info('the last line')"
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=30, check=True
    )
    assert done.stderr.endswith(" INFO the last line\n")
