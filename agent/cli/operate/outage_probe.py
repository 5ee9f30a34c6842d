"""Connects to a service again and again, as its clients do, and measures how long it doesn't answer."""

from __future__ import annotations

import socket
import time
from itertools import pairwise
from threading import Event, Thread

from agent.config.toml.host_port import HostPort

EVERY_S, ANSWER_WITHIN_S = 0.02, 0.1


class Knocking:
    """From when it is entered until it is left."""

    def __init__(self, at: HostPort) -> None:
        self._address = at.host, at.port
        self._answered: list[float] = []
        self._ended = Event()
        self._thread = Thread(target=self._run, name="client", daemon=True)

    def answers(self) -> bool:
        """Does it answer now?"""
        try:
            socket.create_connection(self._address, ANSWER_WITHIN_S).close()
        except OSError:
            return False
        return True

    def wait_for_answer(self, limit_s: float) -> None:
        """Return once it answers, or after that time."""
        until = time.monotonic() + limit_s
        while not self.answers() and time.monotonic() < until:
            time.sleep(EVERY_S)

    @property
    def longest_ms(self) -> int:
        """The longest time between two answers."""
        return round(1_000 * max((after - before for before, after in pairwise(self._answered)), default=0))

    def __enter__(self) -> Knocking:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._ended.wait(EVERY_S):
            began = time.monotonic()
            if self.answers():
                self._answered.append(began)
