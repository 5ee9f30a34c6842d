"""Measures a worker's CPU utilization, in total and per pool.

Values are averaged over a minute, so that a brief spike does not move any instance.
"""

import os
import time
from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

import psutil

WINDOW_S = 60.0
SAMPLE_INTERVAL_S = 5.0


class _Sample(NamedTuple):
    at_s: float
    busy_s: float  # Cumulative busy time, summed over all cores.
    used_s: Mapping[str, float]  # Cumulative CPU time, by pool.


class CpuSampler:
    """Computes CPU utilization over a sliding window. The caller must call `sample` periodically."""

    def __init__(self) -> None:
        self._samples = deque[_Sample]()

    def sample(self, used_s: Mapping[str, float]) -> None:
        """Record a CPU sample, unless the previous one is less than `SAMPLE_INTERVAL_S` old.

        `used_s` is the cumulative CPU time of each pool in seconds.
        """
        now = time.monotonic()
        if self._samples and now - self._samples[-1].at_s < SAMPLE_INTERVAL_S:
            return
        times = psutil.cpu_times()
        idle_s = times.idle + getattr(times, "iowait", 0.0)
        # The guest fields after the first eight are already included in the user times.
        self._samples.append(_Sample(now, sum(times[:8]) - idle_s, used_s))
        while now - self._samples[0].at_s > WINDOW_S:
            self._samples.popleft()

    @property
    def cpu(self) -> float | None:
        """Return the average utilization of all cores from 0 to 1, or None until there are two samples."""
        if len(self._samples) < 2:
            return None
        first, last = self._samples[0], self._samples[-1]
        return min(1.0, max(0.0, (last.busy_s - first.busy_s) / _capacity_s(first, last)))

    @property
    def shares(self) -> dict[str, float]:
        """Return each pool's share of the host's CPU, omitting pools that started within the window."""
        if len(self._samples) < 2:
            return {}
        first, last = self._samples[0], self._samples[-1]
        both = first.used_s.keys() & last.used_s.keys()
        return {
            name: max(0.0, last.used_s[name] - first.used_s[name]) / _capacity_s(first, last) for name in both
        }


def _capacity_s(first: _Sample, last: _Sample) -> float:
    return (last.at_s - first.at_s) * (os.cpu_count() or 1)
