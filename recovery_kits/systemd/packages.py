"""Detects a running package manager, and the programs that it has replaced beneath a running process."""

from __future__ import annotations

import fcntl
import os
import re
import struct
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from recovery_kits.contract import CommandFailed, Run

# apt holds the first lock across all the runs of dpkg that make up one upgrade.
LOCKS = (Path("/var/lib/dpkg/lock-frontend"), Path("/var/lib/dpkg/lock"), Path("/var/lib/rpm/.rpm.lock"))
MAX_PROCESSES = 32  # The further processes of a large service are workers that map the same files.
_FLOCK = struct.Struct("hhqqi4x")  # struct flock: the type, whence, start, length and PID.
_REPLACED = r" r-xp [^/]*(/(usr|opt|lib|lib64|bin|sbin)/.*) \(deleted\)$"


def package_manager_start() -> float | None:
    """Return the monotonic time at which a running package manager started, or None if none is running.

    The locks are only queried, so a package manager never finds them taken. Performs blocking disk I/O.
    """
    for path in LOCKS:
        # The host may use another package manager, and the holder may have just exited.
        with suppress(OSError), path.open("rb") as lock:
            query = _FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, 0, 0, 0)
            kind, *_, pid = _FLOCK.unpack(fcntl.fcntl(lock, fcntl.F_GETLK, query))
            if kind != fcntl.F_UNLCK:
                ticks = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[19])
                age_s = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
                return time.monotonic() - age_s
    return None


async def replaced_program(run: Run, pids: Sequence[int]) -> str:
    """Return an installed executable or library that the processes run although it was replaced, or "".

    A subprocess reads the memory maps, because that blocks while a process waits for a hung disk.
    """
    if not pids:
        return ""
    maps = [f"/proc/{pid}/maps" for pid in sorted(pids)[:MAX_PROCESSES]]
    try:
        output = await run("grep", "-hsE", "--max-count=1", _REPLACED, *maps)
    except CommandFailed as error:  # There is no match, or one of the processes has exited.
        output = error.output
    match = re.search(_REPLACED, output, re.MULTILINE)
    return match[1] if match else ""
