"""Measures the CPU time and the disk I/O of an application's processes between two samples."""

from __future__ import annotations

import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from recovery_kits.sdk.workload import Workload


class Work(NamedTuple):
    """An amount of work. `disk_bytes` excludes cached reads, pipes and sockets."""

    cpu_ns: int = 0
    disk_bytes: int = 0


class WorkMeter:
    """The counters of each process at the previous sample."""

    def __init__(self) -> None:
        self._previous: dict[int, Work] | None = None

    def measure(self, workload: Workload) -> Work:
        """Return the work since the previous call, without the CPU time of stop commands. May block."""
        commands = _add_descendants(workload.command_pids)
        current = {pid: work for pid in workload.pids if (work := _read_counters(pid)) is not None}
        if not current:  # The kit's query may have failed, so the previous counters remain the baseline.
            return Work()
        previous = self._previous or current
        self._previous = current
        cpu_ns = disk_bytes = 0
        for pid, work in current.items():
            before = previous.get(pid, Work())
            disk_bytes += max(0, work.disk_bytes - before.disk_bytes)
            if pid not in commands:
                cpu_ns += max(0, work.cpu_ns - before.cpu_ns)
        return Work(cpu_ns, disk_bytes)


def _read_counters(pid: int) -> Work | None:
    """Return the total work of a process, or None if it has exited."""
    try:
        # This is the clock ID of clock_getcpuclockid(3). proc(5) has a resolution of only 10 ms.
        cpu_ns = time.clock_gettime_ns(~pid << 3 | 2)
    except OSError:
        return None
    try:
        fields = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    except OSError:
        return Work(cpu_ns)
    return Work(cpu_ns, int(fields["read_bytes"]) + int(fields["write_bytes"]))


def _add_descendants(roots: Collection[int]) -> set[int]:
    pids = list(roots)
    for pid in pids:
        with suppress(OSError):  # The process has exited.
            pids += map(int, Path(f"/proc/{pid}/task/{pid}/children").read_bytes().split())
    return set(pids)
