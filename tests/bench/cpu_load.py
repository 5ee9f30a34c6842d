"""CPU load of the two benchmark guests and of their host, which shows whether a result is CPU-bound."""

import os
from dataclasses import dataclass

FILES = ("/proc/uptime", "/proc/stat")
_SATURATED = 0.8


@dataclass(frozen=True)
class CpuTimes:
    """The cumulative total and idle time of all CPUs of one host or guest, in seconds."""

    total_s: float
    idle_s: float

    @classmethod
    def parse(cls, text: str) -> CpuTimes:
        """Parse the concatenated content of `FILES`. Time spent waiting for I/O counts as idle."""
        uptime, summary, *lines = text.splitlines()
        processors = sum(line.startswith("cpu") for line in lines)
        idle_ticks = sum(map(int, summary.split()[4:6]))
        return cls(float(uptime.split()[0]) * processors, idle_ticks / os.sysconf("SC_CLK_TCK"))

    def busy_since(self, earlier: CpuTimes) -> float:
        """Return the fraction of the time in which the processors were not idle."""
        return max(0.0, 1 - (self.idle_s - earlier.idle_s) / (self.total_s - earlier.total_s))


@dataclass(frozen=True)
class CpuLoad:
    """The fraction of time for which the source guest, the target guest and the host were busy in a
    measurement.

    A guest that is waiting for a host CPU counts as busy.
    """

    source: float
    target: float
    host: float

    @property
    def saturated(self) -> bool:
        """Return whether CPU time, rather than the modelled disks and network, may have limited the
        result.
        """
        return max(self.source, self.target, self.host) >= _SATURATED

    def __str__(self) -> str:
        verdict = "CPU-bound" if self.saturated else "CPU"
        return f"{verdict}: source {self.source:.0%}, target {self.target:.0%}, host {self.host:.0%}"
