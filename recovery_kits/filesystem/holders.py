"""A helper program that lists and signals the processes that keep a mount busy.

    python -m recovery_kits.filesystem.holders SIGNAL MOUNT_POINT SPARED_PID…

SIGNAL is 15, 9, or 0 to only list the processes. The program prints `PID NAME USAGE` for each process. It
runs outside the agent because reading /proc/PID/maps can block if that process is stuck on a failed disk.

Invariants:
- PID 1, this program and the spared PIDs are never signaled.
- A pidfd is opened before a process is inspected, so the signal cannot reach a later process that reuses the
  PID.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from agent.system import syscalls
from recovery_kits.filesystem.mounts import Mount, is_below, read_mounts, top_mount


def main(arguments: list[str]) -> None:
    """Print and signal every process that uses the mount. See the module docstring for the arguments."""
    number, mount_point, *spared = arguments
    mount = top_mount(read_mounts(), mount_point)
    if mount is None:
        return
    protected = {1, os.getpid(), *map(int, spared)}
    for pid in sorted(int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdigit()):
        with suppress(OSError, ValueError):  # Skip a process that has exited or is a zombie.
            _signal_if_holder(
                pid, mount, signal.Signals(int(number)) if int(number) else None, spare=pid in protected
            )


def _signal_if_holder(pid: int, mount: Mount, number: signal.Signals | None, *, spare: bool) -> None:
    """Print and signal the process if it uses `mount`.

    No signal is sent if `spare` is set or `number` is None.
    """
    handle = syscalls.pidfd_open(pid)
    try:
        process = Path(f"/proc/{pid}")
        usage = next(_uses(process, mount), None)
        if usage is None:
            return
        name = (process / "comm").read_text(errors="replace").strip()
        print(pid, name, usage, "(spared)" if spare else "", flush=True)  # noqa: T201 (a program)
        if number is not None and not spare:
            syscalls.pidfd_send_signal(handle, number)
    finally:
        os.close(handle)


def has_open_files(pid: int, mount: Mount) -> bool:
    """Return whether a process has a file or directory of the mount open. This does not wait for a disk."""
    process = Path(f"/proc/{pid}")
    try:
        points = _mount_points_for(process, mount)
    except OSError:
        return False  # The process has exited.
    return any(is_below(target, point) for _, target in _links(process) for point in points)


def _uses(process: Path, mount: Mount) -> Iterator[str]:
    """Yield each way in which a process uses the mount: "cwd", "root", "exe", "fd N" or "mapped"."""
    points = _mount_points_for(process, mount)
    if not points:
        return
    for name, target in _links(process):
        if any(is_below(target, point) for point in points):
            yield name
    if _state(process) != "D":  # Reading the maps of a process in uninterruptible sleep may block.
        for line in (process / "maps").read_text(errors="replace").splitlines():
            path = line.split(maxsplit=5)[5:]
            if path and any(is_below(path[0], point) for point in points):
                yield "mapped"


def _mount_points_for(process: Path, mount: Mount) -> list[str]:
    """Return the paths at which the same filesystem subtree is mounted in the process's mount namespace."""
    return [
        entry.mount_point
        for entry in read_mounts(process.name)
        if (entry.device_number, entry.root) == (mount.device_number, mount.root)
    ]


def _links(process: Path) -> Iterator[tuple[str, str]]:
    """Yield the name and target of the process's cwd, root, exe and file descriptor links in /proc.

    Reading such a link does not access its target, so it cannot block on a hung disk.
    """
    paths = [process / name for name in ("cwd", "root", "exe")]
    with suppress(OSError):
        paths += (process / "fd").iterdir()
    for path in paths:
        with suppress(OSError):  # The file was closed in the meantime, or the process is a kernel thread.
            name = f"fd {path.name}" if path.parent.name == "fd" else path.name
            yield name, str(path.readlink()).removesuffix(" (deleted)")


def _state(process: Path) -> str:
    """Return the state letter of a process (R, S, D, Z and so on) from /proc/PID/stat.

    The state follows the last ")", because the process name before it may contain spaces and parentheses.
    """
    return (process / "stat").read_text(errors="replace").rpartition(")")[2].split()[0]


if __name__ == "__main__":
    main(sys.argv[1:])
