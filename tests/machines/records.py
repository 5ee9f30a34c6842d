"""A client that writes numbered records through the virtual IP address, to detect lost acknowledged writes.

`python -m tests.machines.records FILE FIRST PAUSE ADDRESS PORT SOURCE` writes one record at a time, retries
until the server replies "ok", and then sleeps for PAUSE seconds. It appends the number of each acknowledged
record to FILE, with the time of the reply (CLOCK_BOOTTIME). A retried record may be stored twice. FIRST is
the first record number; two writers to the same server must use disjoint numbers.
"""

import socket
import sys
import time
from collections.abc import Callable
from itertools import count, pairwise
from pathlib import Path

from tests.machines.machine import Machine, Process, wait_until

REPLY_TIMEOUT_S = 5.0  # Longer than a write may stall. It also bounds the wait on a dead connection.
RETRY_DELAY_S = 0.05  # Delay before retrying a failed write.


class RecordWriter:
    """Handle to a process that writes numbered records, and to its log of acknowledgements."""

    PROGRAM = "tests.machines.records"

    def __init__(
        self, vpc: Machine, address: str, port: int, source: str, first: int = 1, pause_s: float = 0.0
    ) -> None:
        self.acknowledged_file = vpc.logs / f"records-{time.monotonic_ns()}.txt"
        program = (sys.executable, "-m", self.PROGRAM)
        argv = (*program, str(self.acknowledged_file), str(first), str(pause_s))
        self._process: Process = vpc.spawn(*argv, address, str(port), source, log="records.log")

    def acknowledged(self) -> list[int]:
        """Return the numbers of the acknowledged records, in order."""
        return [number for number, _ in self._lines()]

    def longest_wait_s(self, since_s: float = 0.0) -> float:
        """Return the longest interval between two consecutive acknowledgements that ended after `since_s`."""
        answered = pairwise(at for _, at in self._lines())
        return max((after - before for before, after in answered if after > since_s), default=0.0)

    def wait_more(self, more: int, timeout_s: float) -> None:
        """Wait until `more` additional records have been acknowledged."""
        until = len(self.acknowledged()) + more
        wait_until(lambda: len(self.acknowledged()) >= until, timeout_s, f"{more} more records are stored")

    def stop(self) -> None:
        """Stop the writer process."""
        self._process.stop()

    def _lines(self) -> list[tuple[int, float]]:
        if not self.acknowledged_file.exists():
            return []
        complete_lines = self.acknowledged_file.read_text().rpartition("\n")[0]
        return [(int(number), float(at)) for number, at in map(str.split, complete_lines.splitlines())]


def missing(acknowledged: list[int], stored: str) -> list[int]:
    """Return the acknowledged record numbers that are absent from `stored`, the server's data file."""
    found = {line.removeprefix("record ") for line in stored.splitlines() if line.startswith("record ")}
    return [number for number in acknowledged if str(number) not in found]


def write_forever(try_store: Callable[[int], bool], path: Path, first: int, pause: float) -> None:
    """Store consecutive numbers from `first` forever, and log each acknowledged number to `path`.

    `try_store` attempts one write and returns whether it was acknowledged. A failed write is retried.
    """
    with path.open("a", buffering=1) as acknowledged:
        for number in count(first):
            while not try_store(number):
                time.sleep(RETRY_DELAY_S)
            acknowledged.write(f"{number} {time.clock_gettime(time.CLOCK_BOOTTIME):.6f}\n")
            time.sleep(pause)


def _try_store(number: int, address: str, port: int, source: str) -> bool:
    try:
        with socket.create_connection((address, port), REPLY_TIMEOUT_S, (source, 0)) as connection:
            connection.sendall(f"record {number}\n".encode())
            return connection.recv(64).startswith(b"ok ")
    except OSError:
        return False  # The connection was refused, reset, unroutable or too slow. The caller retries.


if __name__ == "__main__":
    file, begin, wait, to, to_port, by = sys.argv[1:]
    write_forever(
        lambda number: _try_store(number, to, int(to_port), by), Path(file), int(begin), float(wait)
    )
