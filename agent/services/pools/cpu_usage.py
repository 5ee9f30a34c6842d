"""How busy a worker is, and by which pool: on average over a minute, so that a moment moves nothing."""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

import psutil

OVER_S = 60.0
EVERY_S = 5.0


class _Sample(NamedTuple):
    at_s: float
    busy_s: float  # of all cores together
    used_s: Mapping[str, float]  # by pool


class Usage:
    """Call `take` now and then."""

    def __init__(self) -> None:
        self._samples = deque[_Sample]()

    def take(self, used_s: Mapping[str, float]) -> None:
        """One more sample, if it is time for one; `used_s`: the processor time of each pool so far."""
        now = time.monotonic()
        if self._samples and now - self._samples[-1].at_s < EVERY_S:
            return
        times = psutil.cpu_times()
        idle_s = times.idle + getattr(times, "iowait", 0.0)
        self._samples.append(_Sample(now, sum(times[:8]) - idle_s, used_s))  # guests count as users already
        while now - self._samples[0].at_s > OVER_S:
            self._samples.popleft()

    @property
    def cpu(self) -> float | None:
        """Of all cores, 0 to 1; None: it isn't known yet."""
        if len(self._samples) < 2:
            return None
        first, last = self._samples[0], self._samples[-1]
        return min(1.0, max(0.0, (last.busy_s - first.busy_s) / _cores_s(first, last)))

    @property
    def shares(self) -> dict[str, float]:
        """Of that, by pool; without those that began meanwhile."""
        if len(self._samples) < 2:
            return {}
        first, last = self._samples[0], self._samples[-1]
        both = first.used_s.keys() & last.used_s.keys()
        return {
            name: max(0.0, last.used_s[name] - first.used_s[name]) / _cores_s(first, last) for name in both
        }


def _cores_s(first: _Sample, last: _Sample) -> float:
    return (last.at_s - first.at_s) * (os.cpu_count() or 1)
