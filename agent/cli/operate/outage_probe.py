"""Measures the outage that clients see during a drill, by opening TCP connections repeatedly."""

from __future__ import annotations

import socket
import time
from itertools import pairwise
from threading import Event, Thread

from agent.config.toml.host_port import HostPort

EVERY_S, ANSWER_WITHIN_S = 0.02, 0.1


class Knocking:
    """A context manager whose thread connects to a service every 20 ms and records each success."""

    def __init__(self, at: HostPort) -> None:
        self._address = at.host, at.port
        self._answered: list[float] = []
        self._ended = Event()
        self._thread = Thread(target=self._run, name="client", daemon=True)

    def answers(self) -> bool:
        """Return whether a TCP connection to the service succeeds within `CONNECT_TIMEOUT_S`."""
        try:
            socket.create_connection(self._address, ANSWER_WITHIN_S).close()
        except OSError:
            return False
        return True

    def wait_for_answer(self, limit_s: float) -> None:
        """Block until the service accepts a connection or `timeout_s` has passed."""
        deadline = time.monotonic() + limit_s
        while not self.answers() and time.monotonic() < deadline:
            time.sleep(EVERY_S)

    @property
    def longest_ms(self) -> int:
        """Return the longest interval between two successful connections, in milliseconds."""
        return round(1_000 * max((after - before for before, after in pairwise(self._answered)), default=0))

    def __enter__(self) -> Knocking:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._ended.wait(EVERY_S):
            attempted_at = time.monotonic()
            if self.answers():
                self._answered.append(attempted_at)
