"""Tracks a container's processes in /proc, so that their state is known while the engine does not respond.

Invariants:
- A process is identified by its PID and start time, so a reused PID is not mistaken for it.
- A container counts as gone only if none of its processes can be left. That is so if its own control group is
  empty, or if it has none and the init process of its PID namespace has exited.
"""

import os
import re
import signal
from contextlib import suppress

import msgspec

from agent.system import syscalls
from agent.system.processes import procfs

_CONTAINER_ID = re.compile(r"[0-9a-f]{64}")  # Both engines name a container's control group after its ID.


class MainProcess(msgspec.Struct, frozen=True):
    """The identity of a container's main process."""

    pid: int
    since: int  # The start time in clock ticks.
    is_init: bool  # The process is PID 1 of its namespace, so the kernel kills the others when it exits.
    cgroup_id: (
        str  # The container's ID in the name of its control group, or "" if it has no group of its own.
    )

    @classmethod
    def find(cls, pid: int) -> MainProcess | None:
        """Return the identity of the process `pid`, or None if it has exited."""
        if (since := _start_time(pid)) is None:
            return None
        nested_pids = list[str]()
        with suppress(*procfs.EXITED):
            nested_pids = procfs.read_fields(pid, "status").get("NSpid", "").split()[1:]
        own_ids = _CONTAINER_ID.findall(_cgroups(os.getpid()))  # The agent may run in a container.
        ids = [found for found in _CONTAINER_ID.findall(_cgroups(pid)) if found not in own_ids]
        return cls(pid, since, nested_pids[-1:] == ["1"], ids[-1] if ids else "")

    def is_alive(self) -> bool:
        """Return whether the main process is running."""
        return _start_time(self.pid) == self.since

    def family(self, *, of_all_threads: bool = False) -> list[int]:
        """Return the PIDs of the main process and its descendants, or [] if the main process has exited.

        `of_all_threads` adds the children of secondary threads, which is too slow for the event loop.
        """
        pids = [self.pid] if self.is_alive() else []
        for pid in pids:
            for thread in _list_threads(pid) if of_all_threads else [pid]:
                with suppress(*procfs.EXITED):
                    pids += procfs.list_children(pid, thread)
        return pids

    def is_container_gone(self) -> bool:
        """Return whether it is certain that nothing of the container runs. Blocks while it scans /proc."""
        if self.is_alive():
            return False
        if not self.cgroup_id:
            return self.is_init
        # The group also reveals a container that was restarted by hand, and so has another main process.
        # Podman's monitor process has a group of the same ID, but is not part of the container.
        member = re.compile("(?<!conmon-)" + self.cgroup_id)
        return not any(
            member.search(_cgroups(pid)) and _start_time(pid) is not None for pid in procfs.list_pids()
        )

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal to the main process, unless it has exited. May raise PermissionError."""
        with suppress(ProcessLookupError):
            pidfd = syscalls.pidfd_open(self.pid)
            try:
                if self.is_alive():
                    syscalls.pidfd_send_signal(pidfd, number)
            finally:
                os.close(pidfd)


def _list_threads(pid: int) -> list[int]:
    try:
        return procfs.list_threads(pid)
    except procfs.EXITED:
        return []


def _start_time(pid: int) -> int | None:
    """Return the start time of a process in clock ticks, or None if all of its threads have exited."""
    try:
        stat = procfs.read_stat(pid)
    except procfs.EXITED:  # Any other error, such as EMFILE, propagates.
        return None
    return None if stat.state == "Z" and stat.thread_count <= 1 else stat.start_ticks


def _cgroups(pid: int) -> str:
    """Return the paths of the control groups of a process, one on each line, or "" if it has exited."""
    try:
        return "\n".join(procfs.read_cgroups(pid).values())
    except procfs.EXITED:
        return ""
