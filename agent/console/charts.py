"""Samples the charted metrics from the agent, and holds the last hour of them in the console's memory.

Invariants:
- The buffer holds at most `SLOTS` samples of at most `MAX_SERIES` values each.
- An interval without a measurement has no value. It is never filled with zero or with an earlier value.
- A rate is computed only from consecutive samples of one node's counters that have not been reset.
"""

import asyncio
import time
from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

import msgspec

from agent.api.reports.inspection import PoolSample, SampleReport
from agent.console.upstream import Upstream
from agent.decoding import decode_json

INTERVAL_S = 15.0
SLOTS = 240  # One hour.
MAX_SERIES = 256
NO_SAMPLE = SampleReport(pools=[])


class _Series(NamedTuple):
    """The identity of one line of a chart."""

    metric: str
    tag: str
    subject: str
    line: str = ""


class Chart(msgspec.Struct, kw_only=True):
    """The last hour of one metric for one pool, mirror or peer."""

    metric: str  # "requests" | "errors" (both per second) | "latency" | "rtt" (both in ms) | "lag" (bytes)
    tag: str  # The load balancer or the mirror. Empty for "rtt".
    subject: str  # The pool, the mirror or the peer.
    # `SLOTS` values for each target node or comm path, oldest first. None marks a gap.
    lines: dict[str, list[float | None]]


class ChartsReport(msgspec.Struct, kw_only=True):
    """All charts of one console."""

    end_time: float  # The time of the last value of each line.
    interval_s: float
    charts: list[Chart]


class MetricHistory:
    """A ring buffer of samples. Slots are numbered by the monotonic clock, so a clock step moves no value."""

    def __init__(self) -> None:
        self._samples = deque[tuple[int, dict[_Series, float]]](maxlen=SLOTS)
        self._counters = dict[tuple[str, str, str], PoolSample]()  # From the newest sample.

    def add(self, slot: int, sample: SampleReport) -> None:
        """Store the sample of a slot, which must be later than those of all previous samples."""
        last_slot, last_values = self._samples[-1] if self._samples else (None, {})
        if last_slot != slot - 1:
            self._counters = {}
        shared = {series: series for series in last_values}  # Samples share their keys to save memory.
        values = islice(self._values(sample), MAX_SERIES)
        self._samples.append((slot, {shared.get(series, series): value for series, value in values}))
        self._counters = {(pool.tag, pool.pool, pool.node): pool for pool in sample.pools}

    def charts(self, last_slot: int) -> list[Chart]:
        """Return the charts of the `SLOTS` slots that end with `last_slot`."""
        lines = dict[_Series, list[float | None]]()
        for slot, values in self._samples:
            if 0 <= (index := slot - last_slot + SLOTS - 1) < SLOTS:
                for series, value in values.items():
                    if series not in lines:
                        lines[series] = [None] * SLOTS
                    lines[series][index] = value
        charts = dict[tuple[str, str, str], Chart]()
        for (metric, tag, subject, name), line in lines.items():
            empty = Chart(metric=metric, tag=tag, subject=subject, lines={})
            charts.setdefault((metric, tag, subject), empty).lines[name] = line
        return list(charts.values())

    def _values(self, sample: SampleReport) -> Iterator[tuple[_Series, float]]:
        for pool in sample.pools:
            if (before := self._counters.get((pool.tag, pool.pool, pool.node))) is not None:
                for metric, value in _pool_metrics(before, pool):
                    yield _Series(metric, pool.tag, pool.pool), round(value, 2)
        for tag, lags in sample.lag_bytes.items():
            yield from ((_Series("lag", tag, tag, node), lag) for node, lag in lags.items())
        for peer, paths in sample.rtt_ms.items():
            yield from ((_Series("rtt", "", peer, path), round(rtt, 2)) for path, rtt in paths.items())


def _pool_metrics(before: PoolSample, after: PoolSample) -> Iterator[tuple[str, float]]:
    """Yield a pool's metrics between two samples, or none if its counters were reset or not read again."""
    seconds = (after.polled_ms - before.polled_ms) / 1_000
    requests, errors = after.requests - before.requests, after.errors - before.errors
    if seconds <= 0 or requests < 0 or errors < 0:
        return
    yield "requests", requests / seconds
    yield "errors", errors / seconds
    if requests > errors:  # Otherwise HAProxy's moving average describes only earlier requests.
        yield "latency", after.answer_ms


class Sampler:
    """Fills a `MetricHistory` from the local agent, whether or not a browser is connected."""

    def __init__(self, agent: Upstream) -> None:
        self._agent, self._history = agent, MetricHistory()
        self._started_s, self._last_slot = time.monotonic(), -1

    async def run(self) -> None:
        """Take a sample at the start of each slot, until cancelled."""
        while True:
            slot = max(self._last_slot + 1, int((time.monotonic() - self._started_s) // INTERVAL_S))
            self._history.add(slot, await self._fetch())
            self._last_slot = slot
            await asyncio.sleep(self._started_s + (slot + 1) * INTERVAL_S - time.monotonic())

    def report(self) -> ChartsReport:
        """Return the charts up to the most recent sample."""
        age_s = time.monotonic() - self._started_s - self._last_slot * INTERVAL_S
        charts = self._history.charts(self._last_slot)
        return ChartsReport(end_time=time.time() - age_s, interval_s=INTERVAL_S, charts=charts)

    async def _fetch(self) -> SampleReport:
        """Return the agent's sample, or an empty one if the agent gives no valid response."""
        try:
            response = await self._agent.request("GET", "/v1/sample")
            return decode_json(response.body, type=SampleReport) if response.status == 200 else NO_SAMPLE
        except OSError, TimeoutError, msgspec.DecodeError:
            return NO_SAMPLE
