"""The sweep, which clears the dirty bits that a resync leaves behind.

Since Linux 6.12, and in kernels with that backport, md marks a chunk as needing a resync after every write to
a degraded array, even if the write has reached the recovering leg. Only a later pass clears such a mark, so
the next rejoin would copy the chunk again while its replica is out of sync. A sweep is that pass: md copies
the marked chunks between legs that are in sync, and skips the rest.

Invariants:
- Only md clears a bit, and it clears none while a leg is missing. The bitmap is never replaced.
- Every replica stays in sync, so nothing waits for a sweep. Other work on the array stops it.

Source: bitmap_endwrite and __bitmap_start_sync in the kernel's drivers/md/md-bitmap.c.
"""

import asyncio
import os
from collections.abc import Callable

from recovery_kits.mirror.md.array import Array
from recovery_kits.mirror.md.sysfs import IDLE, SWEEP

POLL_INTERVAL_S = 1.0
_QUIET_POLLS = 3  # A job that has just run a pass of its own needs time to read the result.
_UNAFFECTED_RELEASE = "6.1."  # Other versions may have the backport, and a needless sweep copies nothing.


def is_sweep_due(array: Array) -> bool:
    """Return whether a sweep starts soon if the array stays idle."""
    return array.needs_sweep and not os.uname().release.startswith(_UNAFFECTED_RELEASE)


async def sweep_after_resyncs(
    array: Array, lock: asyncio.Lock, may_sweep: Callable[[], bool], log: Callable[[str], None]
) -> None:
    """Sweep after each resync, for as long as `may_sweep` returns true. Runs until cancelled.

    `lock` excludes other changes of the array's legs and bitmap.
    """
    if os.uname().release.startswith(_UNAFFECTED_RELEASE):
        return
    quiet_polls, reported = 0, ""
    while True:
        await asyncio.sleep(POLL_INTERVAL_S)
        try:
            state = await array.state()
            is_wanted = state is not None and not state.degraded and may_sweep()
            action = state and state.sync_action
            quiet_polls = quiet_polls + 1 if is_wanted and action == IDLE else 0
            if action == SWEEP and not is_wanted:
                async with lock:
                    await array.stop_sweep()
            elif array.needs_sweep and quiet_polls >= _QUIET_POLLS and not lock.locked():
                async with lock:
                    await array.start_sweep()
        except OSError as error:
            if str(error) != reported:
                log(f"cannot clear the dirty bits that a resync has left, and will try again: {error}")
            reported = str(error)
