"""The client that sends each request to both sides, and remembers their answers."""

import re
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count

from tests.apps.site import WITNESS, Result, eventually
from tests.apps.twin.sides import REQUEST_TIMEOUT_S, SETTLING_TIMEOUT_S, Service, Side

PROBE_TIMEOUT_S = 10


@dataclass(frozen=True)
class Exchange:
    """One request, with the results of both sides."""

    sent_s: float
    twin: Result
    cluster: Result


class Traffic:
    """The requests to one service."""

    def __init__(self, service: Service, twin: Side, cluster: Side) -> None:
        self._service = service
        self._workload = service.workload
        self._twin = twin
        self._cluster = cluster
        self._numbers = count(1_000_000)  # The damage test may use the same server, with lower numbers.
        self._acknowledged = set[str]()  # By the cluster.

    def write(self) -> Exchange:
        """Store a new value on both sides."""
        value = f"value{next(self._numbers)}x"
        exchange = self._send(f"VALUE={value}; {self._workload.application.write}")
        if not exchange.cluster.code:
            self._acknowledged.add(value)
        return exchange

    def save(self) -> None:
        """Make the writes durable. Otherwise, the times of the sides' snapshots would decide a power cut."""
        if script := self._workload.save:
            for side in (self._twin, self._cluster):
                side.request(self._service, script).require(WITNESS, script)

    @contextmanager
    def writing(self, interval_s: float, exchanges: list[Exchange]) -> Iterator[None]:
        """Write at a fixed rate during the block, however slow the answers are, and append to `exchanges`."""
        writes = []
        with (
            ThreadPoolExecutor(REQUEST_TIMEOUT_S) as pool,
            _repeating(lambda: writes.append(pool.submit(self.write)), interval_s, threads=1),
        ):
            yield
        exchanges.extend(write.result() for write in writes)

    @contextmanager
    def peak(self, exchanges: list[Exchange]) -> Iterator[None]:
        """Keep the server's queue filled with slow requests during the block, and append to `exchanges`."""
        script = self._workload.slow_request
        with _repeating(lambda: exchanges.append(self._send(script)), 0.5, self._workload.peak_users):
            yield

    def is_served(self, side: Side, timeout_s: float) -> bool:
        """Return whether a side answers a read within the timeout."""
        script = self._workload.application.read
        return eventually(lambda: not side.request(self._service, script, PROBE_TIMEOUT_S).code, timeout_s)

    def count_lost(self) -> int:
        """Return the number of writes that the cluster has lost since the last call, and the twin keeps."""
        lost = (self._acknowledged & self._read(self._twin)) - self._read(self._cluster)
        self._acknowledged -= lost
        return len(lost)

    def _read(self, side: Side) -> set[str]:
        script = self._workload.application.read
        if (result := side.request(self._service, script)).code and self.is_served(side, SETTLING_TIMEOUT_S):
            result = side.request(self._service, script)
        return set(re.findall(r"value\d+x", result.require(WITNESS, script)))

    def _send(self, script: str) -> Exchange:
        sent_s = time.monotonic()
        with ThreadPoolExecutor(1) as pool:
            twin = pool.submit(self._twin.request, self._service, script)
            cluster = self._cluster.request(self._service, script)
        return Exchange(sent_s, twin.result(), cluster)


@contextmanager
def _repeating(call: Callable[[], None], pause_s: float, threads: int) -> Iterator[None]:
    stop = threading.Event()

    def repeat() -> None:
        while not stop.is_set():
            call()
            stop.wait(pause_s)

    with ThreadPoolExecutor(threads) as pool:
        loops = [pool.submit(repeat) for _ in range(threads)]
        try:
            yield
        finally:
            stop.set()
    for loop in loops:
        loop.result()
