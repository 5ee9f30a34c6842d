"""The timeout of a health check that tells a slow server from a dead one.

In a traffic peak, the check waits in the same queue as the clients, whose requests a restart would drop. A
request that times out therefore stays open, and a right answer to it extends the following timeouts.

Invariants:
- Only evidence that the server is working extends a timeout: a recent late answer that was right, or answers
  to other clients.
- A refused connection or a wrong answer fails a check at once.
- At most three requests are open, and none outlives the task that runs the checks.
"""

import asyncio
from collections.abc import Awaitable, Callable

from agent.core.enums import Health
from recovery_kits.contract import Check

MAX_TIMEOUT_S = 60.0
CLIENT_TIMEOUT_S = 30.0  # Clients have usually given up by then, so a later answer ends no outage.
RECENT_S = 60.0  # A late answer counts for this long, plus the interval of the checks.
LASTING_S = 60.0  # Slowness is reported once it has lasted this long.
LATENCY_FACTOR = 2  # The extended timeout is this multiple of the slowest recent answer.
MAX_BUSY_WAIT_S = 30.0  # Answers to other clients excuse consecutive checks for this long in total.
MAX_SILENCE_S = 6.0  # A server that has answered no client for this long is not merely busy.
_MAX_OVERDUE = 2


class CheckTimeoutError(TimeoutError):
    """A check has had no answer for `waited_s`."""

    def __init__(self, waited_s: float) -> None:
        super().__init__()
        self.waited_s = waited_s


class AdaptiveTimeout:
    """The open requests and the recent late answers of one health check."""

    def __init__(
        self,
        request: Callable[[float], Awaitable[Check]],
        *,
        timeout_s: float,
        interval_s: float,
        has_answered_others: Callable[[float], Awaitable[bool]] | None = None,
    ) -> None:
        """Create the timeout. `request` takes its own timeout, and `has_answered_others` a period."""
        self._request = request
        self._timeout_s = timeout_s
        self._recent_s = RECENT_S + interval_s
        self._has_answered_others = has_answered_others
        self._open = dict[asyncio.Task[object], list[asyncio.Task[Check]]]()  # by caller, oldest first
        self._latencies = dict[float, float]()  # of the recent late answers, by their time of arrival
        self._slow_since_s = 0.0
        self._last_latency_s = 0.0  # of the last right answer
        self._unanswered_since_s: float | None = None  # None if a right answer came since the last timeout

    @property
    def slowest_s(self) -> float:
        """Return the latency of the slowest recent late answer, or 0 if there is none."""
        return max(self._recent(_now()).values(), default=0.0)

    @property
    def is_lastingly_slow(self) -> bool:
        """Return whether late answers have kept arriving for `LASTING_S`, and the last one is recent."""
        return any(at - self._slow_since_s >= LASTING_S for at in self._recent(_now()))

    @property
    def is_too_late(self) -> bool:
        """Return whether the last right answer is recent, and took longer than clients wait."""
        return min(self._last_latency_s, self.slowest_s) > CLIENT_TIMEOUT_S

    async def run(self) -> Check:
        """Send a request and return its result. Raise CheckTimeoutError if the server seems to be dead."""
        requests = self._open_requests()
        started_s = _now()
        if self._unanswered_since_s is None:
            self._unanswered_since_s = started_s
        if len(requests) > _MAX_OVERDUE:
            requests.pop(1).cancel()  # The oldest request is the next in the server's queue.
        task = asyncio.create_task(self._measure(), name="request of a health check")
        requests.append(task)
        waited_s = 0.0
        while (timeout_s := await self._extend(started_s, waited_s)) > waited_s:
            await asyncio.wait([task], timeout=started_s + timeout_s - _now())
            waited_s = timeout_s
            if task.done():
                break
        if task.done():
            _cancel(requests)
            return task.result()
        if any(at > started_s for at in self._latencies):  # An earlier request has been answered meanwhile.
            return Check.ok()
        raise CheckTimeoutError(waited_s)

    async def _extend(self, started_s: float, waited_s: float) -> float:
        """Return the timeout that the evidence allows for a request which has already waited `waited_s`."""
        slowest_s = max(self._recent(started_s).values(), default=0.0)
        timeout_s = max(self._timeout_s, min(LATENCY_FACTOR * slowest_s, MAX_TIMEOUT_S))
        since_s = self._unanswered_since_s
        if timeout_s > waited_s or self._has_answered_others is None or since_s is None:
            return timeout_s
        busy_timeout_s = min(waited_s + self._timeout_s, since_s + MAX_BUSY_WAIT_S - started_s)
        if busy_timeout_s > waited_s and await self._has_answered_others(
            min(_now() - since_s, MAX_SILENCE_S)
        ):
            return busy_timeout_s
        return timeout_s

    async def _measure(self) -> Check:
        started_s = _now()
        result = await self._request(MAX_TIMEOUT_S)
        if result.health is Health.OK:
            self._unanswered_since_s = None
            latency_s = _now() - started_s
            self._last_latency_s = latency_s
            if latency_s > self._timeout_s:
                self._latencies = self._recent(started_s)
                if not self._latencies:
                    self._slow_since_s = started_s
                self._latencies[_now()] = latency_s
        return result

    def _recent(self, at_s: float) -> dict[float, float]:
        return {at: latency_s for at, latency_s in self._latencies.items() if at_s - at < self._recent_s}

    def _open_requests(self) -> list[asyncio.Task[Check]]:
        """Return the calling task's requests. They end with it, because a stopping server waits for them."""
        caller = asyncio.current_task()
        assert caller is not None
        if caller not in self._open:
            self._unanswered_since_s = None
            caller.add_done_callback(lambda ended: _cancel(self._open.pop(ended)))
        self._open[caller] = [task for task in self._open.get(caller, ()) if not task.done()]
        return self._open[caller]


def _cancel(requests: list[asyncio.Task[Check]]) -> None:
    while requests:
        requests.pop().cancel()


def _now() -> float:
    return asyncio.get_running_loop().time()
