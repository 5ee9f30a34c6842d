"""Waits for an application that has been asked to stop, for as long as its shutdown makes progress.

Invariants:
- The background activity of an idle application is not progress, so it does not delay the escalation.
- The wait is bounded, even for a process that spins.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

from recovery_kits.contract import Tools

POLL_INTERVAL_S = 0.02
LEFTOVER_STALL_S = 1.0  # How long idle processes that a stop command has left may delay a switchover.
# A shutdown makes progress if, within one stall timeout, a process exits or the processes use this share of a
# CPU or transfer this many bytes per second.
MIN_CPU_SHARE, MIN_BYTES_PER_S = 0.05, 100_000
_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


def shutdown_deadline(tools: Tools) -> float:
    """Return the monotonic time until which a `remove` that starts now may wait for a graceful shutdown.

    Half of the timeout remains for the escalation. A node that has lost its lease must stop before another
    node starts, so it gets no time.
    """
    return time.monotonic() + (tools.limits.remove_ms / 2_000 if tools.authority.ms_left() > 0 else 0)


async def wait_for_leftovers(pids: Callable[[], Collection[int]], deadline: float, tools: Tools) -> None:
    """Wait for the processes that are still shutting down after a stop command, and log any that remain."""
    if not await wait_for_shutdown(pids, stall_s=LEFTOVER_STALL_S, limit_s=deadline - time.monotonic()):
        tools.log(f"the stop command has left processes running (pid {', '.join(map(str, pids()))})")


async def wait_for_shutdown(pids: Callable[[], Collection[int]], *, stall_s: float, limit_s: float) -> bool:
    """Wait until `pids` returns no process, and return whether that happened.

    Give up after `stall_s` without progress, or after `limit_s` in total.
    """
    deadline = time.monotonic() + limit_s
    while before := pids():
        work_before = await asyncio.to_thread(_work, before)
        stalled_at = min(time.monotonic() + stall_s, deadline)
        while (left_s := stalled_at - time.monotonic()) > 0:
            await asyncio.sleep(min(POLL_INTERVAL_S, left_s))
            if not pids():
                return True
        after = pids()
        work_s = await asyncio.to_thread(_work, after) - work_before
        if stalled_at >= deadline or (len(after) >= len(before) and work_s <= stall_s):
            return not pids()
    return True


def _work(pids: Collection[int]) -> float:
    """Return the total CPU time and I/O of the processes, in seconds of the slowest rate that is progress."""
    ticks = transferred = 0
    for pid in pids:
        with suppress(OSError):  # The process has exited.
            stat = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
            ticks += int(stat[11]) + int(stat[12])  # utime and stime
            io = Path(f"/proc/{pid}/io").read_bytes().split()
            transferred += int(io[1]) + int(io[3])  # rchar and wchar
    return ticks / _TICKS_PER_S / MIN_CPU_SHARE + transferred / MIN_BYTES_PER_S
