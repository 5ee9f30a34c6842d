"""The demo's client, which increments the counter continuously and measures what it experiences."""

import threading
import time
from dataclasses import dataclass

from agent.cli.demo import service

INTERVAL_S = 0.01
_TIMEOUT_S = 5.0


@dataclass(frozen=True, kw_only=True)
class Observations:
    """The results of the client's requests so far."""

    node: str = ""  # The node that acknowledged the latest write.
    count: int = 0  # The counter's value in that response.
    served_at: float = 0.0  # The monotonic time of that response.
    acknowledged: int = 0
    lost: int = 0  # The acknowledged increments that a later response did not include.
    outage_s: float = 0.0  # The time without a response before `node` replaced the previous node.

    def after(self, node: str, count: int, now: float) -> Observations:
        """Return the observations that include one more acknowledged write."""
        return Observations(
            node=node,
            count=count,
            served_at=now,
            acknowledged=self.acknowledged + 1,
            lost=self.lost + max(0, self.count + 1 - count),
            outage_s=now - self.served_at if self.node not in {"", node} else self.outage_s,
        )


class Client:
    """A context manager that sends requests from a thread, and publishes the results in `observed`."""

    def __init__(self, port: int) -> None:
        self._port, self._stop = port, threading.Event()
        self._thread = threading.Thread(target=self._run, name="client", daemon=True)
        self.observed = Observations()

    def __enter__(self) -> Client:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stop.wait(INTERVAL_S):
            if response := service.request(self._port, "POST", _TIMEOUT_S):
                self.observed = self.observed.after(*response, time.monotonic())
