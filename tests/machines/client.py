"""A client that writes through the virtual IP address from both application subnets and measures outages.

`python -m tests.machines.client FILE ADDRESS PORT SECONDS SOURCE…` starts one write from each source address
every SECONDS. A write opens a connection, sends one line and reads one reply; it fails unless it completes
within 200 ms. Each reply "ok N" appends a line "SOURCE SECONDS" (CLOCK_BOOTTIME) to FILE.
"""

import errno
import selectors
import socket
import sys
import time
from collections import deque
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import TextIO

from tests.machines.machine import Machine, Process

WRITE_INTERVAL_S = 0.005
REPLY_TIMEOUT_S = 0.2


def now_s() -> float:
    """Return CLOCK_BOOTTIME in seconds. All namespace machines share this clock, so it can time outages."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Client:
    """Handle to the outage-measuring client process and to its log of successful writes."""

    def __init__(
        self,
        vpc: Machine,
        address: str,
        port: int,
        sources: tuple[str, ...],
        interval_s: float = WRITE_INTERVAL_S,
    ) -> None:
        self._sources = sources
        self.success_log = vpc.logs / f"client-{time.monotonic_ns()}.txt"
        arguments = (str(self.success_log), address, str(port), str(interval_s))
        argv = (sys.executable, "-m", "tests.machines.client", *arguments, *sources)
        self._process: Process = vpc.spawn(*argv, log="client.log")

    def successes(self, source: str) -> list[float]:
        """Return the times at which writes from the address `source` succeeded, in ascending order."""
        return sorted(at for name, at in self._lines() if name == source)

    def working_since(self, since_s: float) -> bool:
        """Return whether a write from every source address has succeeded after `since_s`."""
        return {name for name, at in self._lines() if at > since_s} >= set(self._sources)

    def outage_s(self, since_s: float, until_s: float, sources: tuple[str, ...] | None = None) -> float:
        """Return the longest interval without a successful write in the window, for the worst-affected
        of `sources` (default: all).
        """
        longest = 0.0
        for source in self._sources if sources is None else sources:
            inside = [at for at in self.successes(source) if since_s < at < until_s]
            times = [since_s, *inside, until_s]
            longest = max(longest, *(after - before for before, after in pairwise(times)))
        return longest

    def stop(self) -> None:
        """Stop the client process."""
        self._process.stop()

    def _lines(self) -> Iterator[tuple[str, float]]:
        if not self.success_log.exists():
            return
        for line in self.success_log.read_text().splitlines():
            source, _, at = line.partition(" ")
            if at:  # The last line may still be incomplete.
                yield source, float(at)


class _Writer:
    """Selector loop that drives all in-flight writes in a single thread.

    It avoids asyncio to save CPU time, because the client shares two cores with the cluster under test.
    """

    def __init__(
        self, address: str, port: int, interval_s: float, sources: list[str], success_log: TextIO
    ) -> None:
        self._destination, self._interval_s, self._sources, self._success_log = (
            (address, port),
            interval_s,
            sources,
            success_log,
        )
        self._selector = selectors.DefaultSelector()
        self._in_flight: deque[tuple[float, socket.socket]] = deque()  # Ordered by deadline.
        self._max_in_flight = len(sources) * round(REPLY_TIMEOUT_S / interval_s)

    def run(self) -> None:
        """Start writes at the configured interval until the process is terminated."""
        next_at = now_s()
        while True:
            for key, ready in self._selector.select(max(0.0, next_at - now_s())):
                assert isinstance(key.fileobj, socket.socket)
                self._advance(key.fileobj, key.data, ready)
            if now_s() < next_at:
                continue
            self._expire_writes()
            for source in self._sources:
                if len(self._in_flight) < self._max_in_flight:
                    self._start_write(source)
            # Skip missed intervals, so that a pause of this process does not cause a burst of writes.
            next_at = max(next_at + self._interval_s, now_s())

    def _start_write(self, source: str) -> None:
        connection = socket.socket()
        connection.setblocking(False)
        connection.bind((source, 0))
        if connection.connect_ex(self._destination) not in (0, errno.EINPROGRESS):
            connection.close()  # There is no route, so the write has failed.
            return
        self._selector.register(connection, selectors.EVENT_WRITE, source)
        self._in_flight.append((now_s() + REPLY_TIMEOUT_S, connection))

    def _advance(self, connection: socket.socket, source: str, ready: int) -> None:
        try:
            if ready & selectors.EVENT_WRITE:
                connection.send(f"{source} {now_s():.6f}\n".encode())
                self._selector.modify(connection, selectors.EVENT_READ, source)
                return
            if connection.recv(64).startswith(b"ok "):
                self._success_log.write(f"{source} {now_s():.6f}\n")
        except OSError:
            pass  # The connection was refused or reset. A failed write appears only as a gap in the log.
        self._close(connection)

    def _expire_writes(self) -> None:
        while self._in_flight and (self._in_flight[0][0] < now_s() or self._in_flight[0][1].fileno() < 0):
            self._close(self._in_flight.popleft()[1])

    def _close(self, connection: socket.socket) -> None:
        if connection.fileno() >= 0:
            self._selector.unregister(connection)
            connection.close()


if __name__ == "__main__":
    with Path(sys.argv[1]).open("a", buffering=1) as log_file:
        _Writer(sys.argv[2], int(sys.argv[3]), float(sys.argv[4]), sys.argv[5:], log_file).run()
