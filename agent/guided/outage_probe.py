"""Measures the outage that clients see during a drill, by opening TCP connections repeatedly.

`kage lab check` also runs this module on the client's own Python, which may be as old as 3.9.
"""

from __future__ import annotations

import socket
import time
from threading import Event, Thread

from agent.config.toml.host_port import HostPort

PROBE_INTERVAL_S, CONNECT_TIMEOUT_S = 0.02, 0.1


class OutageProbe:
    """A context manager whose thread connects to a service every 20 ms and records each success."""

    def __init__(self, address: HostPort) -> None:
        self._address = address.host, address.port
        self._success_times: list[float] = []
        self._stopped_at: list[float] = []  # Empty while the probe runs.
        self._stop_requested = Event()
        self._thread = Thread(target=self._run, name="client", daemon=True)

    def can_connect(self) -> bool:
        """Return whether a TCP connection to the service succeeds within `CONNECT_TIMEOUT_S`."""
        try:
            socket.create_connection(self._address, CONNECT_TIMEOUT_S).close()
        except OSError:
            return False
        return True

    def wait_until_reachable(self, timeout_s: float) -> bool:
        """Block until the service accepts a connection or `timeout_s` has passed. Return whether it did."""
        deadline = time.monotonic() + timeout_s
        while not (is_reachable := self.can_connect()) and time.monotonic() < deadline:
            time.sleep(PROBE_INTERVAL_S)
        return is_reachable

    @property
    def longest_gap_ms(self) -> int:
        """Return the longest interval without a successful connection, even one that has not ended."""
        times = [*self._success_times, *self._stopped_at]
        return round(1_000 * max((after - before for before, after in zip(times, times[1:])), default=0))

    def __enter__(self) -> OutageProbe:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop_requested.set()
        self._thread.join()
        self._stopped_at = [time.monotonic()]

    def _run(self) -> None:
        while not self._stop_requested.wait(PROBE_INTERVAL_S):
            attempted_at = time.monotonic()
            if self.can_connect():
                self._success_times.append(attempted_at)
