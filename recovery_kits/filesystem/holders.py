"""A helper program that lists and signals the processes that keep a mount busy.

    python -m recovery_kits.filesystem.holders SIGNAL MOUNT_POINT SPARED_PID…

SIGNAL is 15, 9, or 0 to only list the processes. The program prints a line for each process, with its PID,
name, user and usage between tabs. It runs outside the agent because reading /proc/PID/maps can block if that
process is stuck on a failed disk.

Invariants:
- PID 1, this program and the spared PIDs are never signaled.
- A pidfd is opened before a process is inspected, so the signal cannot reach a later process that reuses the
  PID.
- No directory service is asked for a user's name, because its outage would delay a failover.
"""

from __future__ import annotations

import os
import re
import signal
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from agent.system import syscalls
from agent.system.processes import procfs
from recovery_kits.filesystem.mounts import Mount, is_below, read_mounts, top_mount
from recovery_kits.sdk.bystanders import Bystander

SPARED = " (spared)"  # The end of the usage of a process that gets no signal.
PASSWD = Path("/etc/passwd")


def main(arguments: list[str]) -> None:
    """Print and signal every process that uses the mount. See the module docstring for the arguments."""
    number, mount_point, *spared = arguments
    mount = top_mount(read_mounts(), mount_point)
    if mount is None:
        return
    protected = {1, os.getpid(), *map(int, spared)}
    for pid in procfs.list_pids():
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
        usage = next(_uses(pid, mount), None)
        if usage is None:
            return
        print(*identify(pid), usage + SPARED * spare, sep="\t", flush=True)  # noqa: T201 (a program)
        if number is not None and not spare:
            syscalls.pidfd_send_signal(handle, number)
    finally:
        os.close(handle)


def identify(pid: int) -> Bystander:
    """Return the program and the user of a process. Raise OSError or ValueError if it has exited."""
    uid = procfs.read_uids(pid)[0]
    user = str(uid)
    with suppress(OSError):
        if account := re.search(rf"(?m)^([\w.$-]+):[^:\n]*:{uid}:", PASSWD.read_text(errors="replace")):
            user = account[1]
    return Bystander(pid, procfs.read_name(pid), user)


def has_open_files(pid: int, mount: Mount) -> bool:
    """Return whether a process has a file or directory of the mount open. This does not wait for a disk."""
    try:
        points = _mount_points_for(pid, mount)
    except OSError:
        return False  # The process has exited.
    return any(_is_inside(target, points, mount) for _, target in _links(pid))


def _uses(pid: int, mount: Mount) -> Iterator[str]:
    """Yield each way in which a process uses the mount: "cwd", "root", "exe", "fd N" or "mapped"."""
    points = _mount_points_for(pid, mount)
    if not points:
        return
    for name, target in _links(pid):
        if _is_inside(target, points, mount):
            yield name
    if (
        procfs.read_stat(pid).state != "D"
    ):  # Reading the maps of a process in uninterruptible sleep may block.
        for mapping in procfs.read_mappings(pid):
            if _is_inside(mapping.target, points, mount):
                yield "mapped"


def _is_inside(target: str, points: list[str], mount: Mount) -> bool:
    """Return whether a path from the kernel is at or below one of the mount's `points`.

    The kernel marks a mount point as deleted only if the source of a bind mount was deleted. Otherwise, a
    path with that ending is another file beside the mount point.
    """
    if mount.root.endswith("//deleted"):
        target = target.removesuffix(procfs.DELETED)
    return any(is_below(target, point) for point in points)


def _mount_points_for(pid: int, mount: Mount) -> list[str]:
    """Return the paths at which the same filesystem subtree is mounted in the process's mount namespace."""
    return [
        entry.mount_point
        for entry in read_mounts(str(pid))
        if (entry.device_number, entry.root) == (mount.device_number, mount.root)
    ]


def _links(pid: int) -> Iterator[tuple[str, str]]:
    """Yield the name and target of the process's cwd, root, exe and file descriptor links in /proc.

    Reading such a link does not access its target, so it cannot block on a hung disk.
    """
    for name in ("cwd", "root", "exe"):
        with suppress(OSError):  # The process has exited, or is a kernel thread.
            yield name, procfs.read_link(pid, name)
    with suppress(OSError):
        for number, target in procfs.read_descriptors(pid):
            yield f"fd {number}", target


if __name__ == "__main__":
    main(sys.argv[1:])
