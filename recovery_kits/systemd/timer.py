"""Carries the time of a calendar timer's last run with its hierarchy.

When a persistent timer starts, systemd runs its job if a scheduled time has passed since the modification
time of the timer's *stamp* file. The nodes therefore keep their stamps at the latest time that any of them
knows. The start guard makes a timer persistent, because systemd offers no other way to set that time.

Invariants:
- A stamp only moves forward, and never into the future, where systemd would ignore it.
- No failure to read or share a stamp prevents a start.
"""

import asyncio
import os
import re
import time
from contextlib import suppress
from pathlib import Path

from recovery_kits.contract import Tools
from recovery_kits.sdk.output import read_output
from recovery_kits.systemd.unit import QUERY_ERRORS, UnitStatus

STAMPS = Path("/var/lib/systemd/timers")
PERSISTENCE = "[Timer]\n# The last run is kept in a file, which the nodes share.\nPersistent=true\n"
CATCH_UP_S = 900.0  # A timer that only its guard makes persistent drops a run that is later than this.
POLL_INTERVAL_S, REPEAT_INTERVAL_S = 1.0, 30.0


def read_stamp(unit: str) -> float:
    """Return the Unix time of a timer's stamp, or 0 without one. Blocks, and can raise OSError."""
    try:
        return (STAMPS / f"stamp-{unit}").stat().st_mtime
    except FileNotFoundError:
        return 0.0


def advance_stamp(unit: str, to: float) -> float:
    """Move a timer's stamp forward to a Unix time, and return its time. Blocks, and can raise OSError."""
    current, path = read_stamp(unit), STAMPS / f"stamp-{unit}"
    if (wanted := min(max(current, to), time.time())) != current:
        STAMPS.mkdir(mode=0o755, parents=True, exist_ok=True)
        if not current:
            path.touch(mode=0o644)
        os.utime(path, (wanted, wanted))
    return wanted


async def prepare_start(unit: UnitStatus, tools: Tools) -> None:
    """Set the stamp of a timer that is about to start, so that it runs only a job that no node has run."""
    if not (unit.on_calendar and unit.persistent):
        return
    try:
        is_shared = await tools.share_timer()
        now = time.time()
        # Without a stamp, some versions of systemd count from this host's previous start of the timer.
        earliest = 0.0 if await asyncio.to_thread(read_stamp, unit.name) else now
        own = _own_persistence(await read_output(tools.run, "systemctl", "cat", "--", unit.name))
        if own is None and is_shared:
            earliest = max(earliest, now - CATCH_UP_S - unit.max_delay_s)
        elif not own:
            earliest = now
        await asyncio.to_thread(advance_stamp, unit.name, earliest)
    except QUERY_ERRORS as error:
        tools.log(f"cannot restore the last run of {unit.name}, so its job may run again: {error}")


async def share_runs(unit: str, tools: Tools) -> None:
    """Send each new stamp to the standbys until cancelled, and repeat it for those that were unreachable."""
    shared, repeat_at_s = 0.0, 0.0
    while True:
        with suppress(OSError):  # The store check reports the disk.
            stamp = await asyncio.to_thread(read_stamp, unit)
            if stamp and (stamp != shared or time.monotonic() >= repeat_at_s):
                shared, repeat_at_s = stamp, time.monotonic() + REPEAT_INTERVAL_S
                await tools.share_timer()
        await asyncio.sleep(POLL_INTERVAL_S)


def _own_persistence(unit_files: str) -> bool | None:
    """Return a timer's `Persistent` setting without that of its guard, or None if it has none."""
    values = re.findall(r"^\s*Persistent\s*=\s*(\w+)", unit_files.replace(PERSISTENCE, ""), re.MULTILINE)
    return values[-1].lower() in {"1", "y", "yes", "t", "true", "on"} if values else None
