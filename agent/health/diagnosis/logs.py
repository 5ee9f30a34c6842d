"""Reads what the kernel's log and an application's log files hold about a period of time.

Invariants:
- Only child processes open the files, so a hung disk blocks no thread, and a cancellation ends the access.
- No symbolic link to a log is followed, and a log whose path a user has chosen is read as that user
  (`agent.system.files.user_paths`).
- A line from before the period is never returned.
"""

import asyncio
import re
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from recovery_kits.contract import CommandFailed
from recovery_kits.linux.journal import Period, Run, read_entries
from recovery_kits.linux.users import as_user
from recovery_kits.sdk.log_lines import MAX_LINES
from recovery_kits.sdk.output import read_output

LOG_ROOT = Path("/var/log")
MAX_FILES = 3
MAX_NAMED = 10
MAX_LISTED = 200  # Only this many of the newest files in the log directories are considered.
TAIL_BYTES = 64 << 10
_KERNEL_OOM = re.compile(r"task_memcg=(?P<cgroup>[^,]+),task=(?P<task>.*?),pid=(?P<pid>\d+)")
_LOG_PATH = re.compile(r"(?<![\w./$}])/[\w.@+/-]+\.(?:log|out|err)\b")
_TIME_OF_DAY = re.compile(r"(?<!\d)(\d\d?):(\d\d):(\d\d)(?![\d:])")
_NOT_ERROR_LOG = re.compile(r"access|slow|audit|\.(?:\d+|gz|xz|zst)$")
# Runs dd on the file $2 in the directory $1, unless a replaced directory gives it another inode than $3.
_READ_SCRIPT = (
    'cd -P "$1" && [ "$(stat -c %d:%i -- "$2")" = "$3" ] && name=$2 && shift 3 && exec dd if="./$name" "$@"'
)
_DAY_S = 86_400
_ZONE_STEP_S = 900  # Every time zone's offset is a multiple of this.
_WRITE_DELAY_S = 2  # The tolerated difference between a line's timestamp and the time of its write.


class KernelKill(NamedTuple):
    """A process that the kernel has killed for lack of memory."""

    program: str
    pid: int
    cgroup: str  # Without memory accounting for each unit, this is the group of a slice or of the host.

    def concerns(self, cgroups: Collection[str], pids: Collection[int]) -> bool:
        """Return whether the process was among `pids`, or in a group whose path has one of `cgroups`."""
        return self.pid in pids or any(f"/{cgroup}/" in f"{self.cgroup}/" for cgroup in cgroups)


async def list_kernel_kills(run: Run, period: Period) -> list[KernelKill]:
    """Return the kills for lack of memory in the kernel's log. May raise CommandFailed or OSError."""
    entries = await read_entries(run, ["--dmesg"], period)
    kills = filter(None, (_KERNEL_OOM.search(entry.get("MESSAGE", "")) for entry in entries))
    return [KernelKill(kill["task"], int(kill["pid"]), kill["cgroup"]) for kill in kills]


def list_log_locations(units: Sequence[str]) -> list[Path]:
    """Return the files and directories in which distributions let the applications of `units` log."""
    stems = [unit.rpartition(".")[0].partition("@")[0] for unit in units]
    names = dict.fromkeys(name for stem in stems for name in (stem, stem.removesuffix("-server")) if name)
    return [LOG_ROOT / f"{name}{suffix}" for name in names for suffix in ("", ".log")]


def find_log_paths(texts: Iterable[str]) -> list[Path]:
    """Return the first absolute paths of log files that a script, a unit file or some output names."""
    paths = dict.fromkeys(Path(path) for text in texts for path in _LOG_PATH.findall(text))
    return list(paths)[:MAX_NAMED]


async def read_files(
    run: Run, locations: Sequence[Path], period: Period, units: Sequence[str], *, user: str = ""
) -> list[str]:
    """Return the lines of the period from the log files at or directly in `locations`.

    If some files are named after the instance of a unit, the others belong to other instances. With `user`,
    only that user's rights are used. Raise OSError if a program cannot be started.
    """
    try:
        switch = await asyncio.to_thread(as_user, user) if user else ()
    except KeyError:  # The account has been deleted.
        return []
    find = 'find "$@" -maxdepth 1 -type f -printf "%T@ %s %D:%i %p\\n" 2>/dev/null'
    script = f"{find} | sort -n | tail -n {MAX_LISTED}"
    listing = await read_output(run, *switch, "sh", "-c", script, "sh", *map(str, locations), env={})
    rows = re.findall(r"(?m)^(\d+\.\d+) (\d+) (\d+:\d+) (/.*)$", listing)
    inodes = {path: inode for _, _, inode, path in rows}
    files = [(float(modified), int(size), path) for modified, size, _, path in rows]
    files = [file for file in files if not _NOT_ERROR_LOG.search(Path(file[2]).name)]
    instances = [found[1] for unit in units if (found := re.search(r"@(.+)\.", unit))]
    own = [file for file in files if any(instance in Path(file[2]).name for instance in instances)]
    lines = list[str]()
    for modified, size, path in sorted(own or files)[-MAX_FILES:]:
        if modified < period.since:
            continue
        skip = max(0, size - TAIL_BYTES)
        options = ("iflag=nofollow,nonblock,skip_bytes,count_bytes", f"skip={skip}", f"count={size - skip}")
        command = ("sh", "-c", _READ_SCRIPT, "sh", str(Path(path).parent), Path(path).name, inodes[path])
        try:
            tail = await read_output(run, *switch, *command, *options, "bs=64K", "status=none", env={})
        except CommandFailed:  # The file has been rotated.
            continue
        lines += select_period(tail.split("\n")[1 if skip else 0 :], modified, period)
    return lines


def select_period(lines: Sequence[str], modified: float, period: Period) -> list[str]:
    """Return the lines of a period from the end of a log file that was last written at the time `modified`.

    The file's time dates its last timestamp, so neither the date's format nor the time zone has to be known.
    A line without a timestamp belongs to the previous one. If the last write had no timestamp, only its last
    line is known to be recent.
    """
    lines = [line for line in lines[-MAX_LINES:] if line.strip()]
    stamps = [
        (index, stamp) for index, line in enumerate(lines) if (stamp := _read_time_of_day(line)) is not None
    ]
    if not stamps:
        return lines[-1:] if modified <= period.until else []
    later = stamps[-1][1]
    delay_s = (int(modified) - later) % _ZONE_STEP_S
    if delay_s > _WRITE_DELAY_S:
        return lines[-1:] if stamps[-1][0] < len(lines) - 1 and modified <= period.until else []
    time = int(modified) - delay_s
    start = len(lines)
    end = len(lines)
    for index, stamp in reversed(stamps):
        # Concurrent writers can log slightly out of order.
        time -= (later - stamp + _WRITE_DELAY_S) % _DAY_S - _WRITE_DELAY_S
        later = stamp
        if time < int(period.since):
            break
        start = index
        if time > period.until:
            end = index
    return lines[start:end]


def _read_time_of_day(line: str) -> int | None:
    found = _TIME_OF_DAY.search(line[:60])
    return None if found is None else int(found[1]) * 3_600 + int(found[2]) * 60 + int(found[3])
