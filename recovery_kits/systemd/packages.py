"""Detects a running package manager, and the programs that it has replaced beneath a running process."""

import asyncio
import fcntl
import os
import re
import struct
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from agent.system.processes import procfs
from agent.system.text import one_line
from recovery_kits.contract import CommandFailed, Run
from recovery_kits.sdk.output import read_output

# apt holds the first lock across all the runs of dpkg that make up one upgrade.
LOCKS = (Path("/var/lib/dpkg/lock-frontend"), Path("/var/lib/dpkg/lock"), Path("/var/lib/rpm/.rpm.lock"))
MAX_PROCESSES = 32  # The further processes of a large service are workers that map the same files.
_FLOCK = struct.Struct("hhqqi4x")  # struct flock: the type, whence, start, length and PID.
_REPLACED = r" r-xp [^/]*/(usr|opt|lib|lib64|bin|sbin)/.* \(deleted\)$"
_MAX_MATCHES = 3  # For each process. The first match may be a file whose name has that ending.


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
                age_s = procfs.read_stat(pid).age_s()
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
        # In another locale, the pattern would not match a path that is not valid in its encoding.
        output = await read_output(
            run, "grep", "-aHsE", f"--max-count={_MAX_MATCHES}", _REPLACED, *maps, env={"LC_ALL": "C"}
        )
    except CommandFailed as error:  # There is no match, or one of the processes has exited.
        output = error.output
    # The pattern skips a line whose start or end has been cut off.
    lines = re.findall(r"^/proc/(\d+)/maps:(.* \(deleted\))$", output, re.MULTILINE)
    return await asyncio.to_thread(_find_deleted, lines) if lines else ""


def _find_deleted(lines: Sequence[tuple[str, str]]) -> str:
    """Return the first deleted file among pairs of a PID and a line of its maps, or "". This blocks."""
    for pid, line in lines:
        for mapping in procfs.parse_mappings(pid, line.encode()):
            if (file := mapping.resolve()).is_deleted:
                return one_line(file.path)
    return ""
