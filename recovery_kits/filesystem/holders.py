"""A helper program that lists and signals the processes that keep a mount busy.

    python -m recovery_kits.filesystem.holders SIGNAL MOUNT_POINT SPARED_PID…

SIGNAL is 15, 9, or 0 to only list the processes. The program prints a line for each process, with its PID,
name, user and usage between tabs. It runs outside the agent because reading /proc/PID/maps can block if that
process is stuck on a failed disk.

Invariants:
- PID 1, this program and the spared PIDs are never signaled.
- A holder is inspected again after its pidfd has been opened, so the signal cannot reach a later process
  that reuses the PID.
- No directory service is asked for a user's name, because its outage would delay a failover.
- The program imports neither the kit nor a library, because it starts while the service is down.
"""

import os
import re
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from agent.system import syscalls
from agent.system.processes import procfs
from recovery_kits.filesystem.mounts import read_mounts, top_mount
from recovery_kits.filesystem.users import UserSearch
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
    search = UserSearch([mount])
    sent = signal.Signals(int(number)) if int(number) else None
    for pid in procfs.list_pids():
        with suppress(OSError, ValueError):  # Skip a process that has exited or is a zombie.
            if search.find_usage(pid, mount) is not None:
                _signal_if_holder(pid, partial(search.find_usage, pid, mount), sent, spare=pid in protected)


def _signal_if_holder(
    pid: int, find_usage: Callable[[], str | None], number: signal.Signals | None, *, spare: bool
) -> None:
    """Print and signal the process if `find_usage` finds that it uses the mount.

    No signal is sent if `spare` is set or `number` is None.
    """
    handle = syscalls.pidfd_open(pid)
    try:
        usage = find_usage()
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


if __name__ == "__main__":
    main(sys.argv[1:])
