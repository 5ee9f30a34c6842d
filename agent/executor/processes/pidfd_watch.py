"""Reports the exits of application processes through pidfds, which work in every namespace.

Linux 6.15 and later keep the exit status in the pidfd. Earlier kernels show it only until the parent reaps
the process, so the status may be unknown.

Invariants:
- The pidfds use at most a sixteenth of the agent's descriptors, so that commands can always be started.
- A resource without a pidfd takes one from a resource that has several.
- An exit is reported once, even if the process remains a zombie.
"""

import asyncio
import fcntl
import logging
import os
import resource
import struct
from collections.abc import Callable, Collection
from contextlib import suppress

from agent.core.ids import Tag
from agent.system import syscalls
from agent.system.processes import procfs

MAX_PER_RESOURCE = 4  # A main process has the lowest PID, and replaces its own workers.
_PIDFD_GET_INFO, _PIDFD_INFO_EXIT = 0xC040_FF0B, 8  # From linux/pidfd.h.
_PIDFD_INFO = struct.Struct("=Q52xi")  # The fields `mask` and `exit_code` of struct pidfd_info.
_STATUS_POLLS, _STATUS_POLL_INTERVAL_S = 100, 0.01

_log = logging.getLogger(__name__)


class PidfdWatch:
    """Calls `on_exit` with the PID and the wait status of a watched process. An unknown status is 0."""

    def __init__(self, on_exit: Callable[[int, int], None]) -> None:
        self._on_exit = on_exit
        self._pidfds = dict[Tag, dict[int, int | None]]()  # The pidfd is None once the process has exited.
        self._exited = dict[int, asyncio.TimerHandle]()  # The pidfds whose status is awaited.
        self._available = resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 16
        self._has_warned = False

    def watch(self, tag: Tag, pids: Collection[int]) -> None:
        """Replace the watched processes of a resource."""
        loop, pidfds = asyncio.get_running_loop(), self._pidfds.pop(tag, {})
        for pid in pidfds.keys() - pids:
            if (pidfd := pidfds.pop(pid)) is not None:
                loop.remove_reader(pidfd)
                self._release(pidfd)
        watched = len(_open_pidfds(pidfds))
        if not watched and not self._available and pids - pidfds.keys():
            self._reclaim_for(tag)
        room = min(MAX_PER_RESOURCE - watched, self._available)
        for pid in sorted(pids - pidfds.keys()):
            if not room:
                break
            with suppress(OSError):  # The process has been reaped, or no descriptor is free.
                if _zombie_status(pid) is not None:
                    pidfds[pid] = None
                    continue
                pidfds[pid] = opened = syscalls.pidfd_open(pid)
                room, self._available = room - 1, self._available - 1
                loop.add_reader(opened, self._handle_exit, tag, pid, opened)
        if pidfds:
            self._pidfds[tag] = pidfds

    def close(self) -> None:
        """Close all pidfds."""
        for tag in list(self._pidfds):
            self.watch(tag, ())
        while self._exited:
            pidfd, timer = self._exited.popitem()
            timer.cancel()
            self._release(pidfd)

    def _reclaim_for(self, tag: Tag) -> None:
        """Close a pidfd of a resource that has several, or warn once if there is no such resource."""
        for pidfds in self._pidfds.values():
            if len(opened := _open_pidfds(pidfds)) > 1:
                pid, pidfd = max(opened)
                del pidfds[pid]
                asyncio.get_running_loop().remove_reader(pidfd)
                self._release(pidfd)
                return
        if not self._has_warned:
            self._has_warned = True
            _log.warning(
                "%s: only periodic checks watch this and further resources, because no pidfd is left. "
                "Raise the agent's limit on open files to at least 16 per resource.",
                tag,
            )

    def _handle_exit(self, tag: Tag, pid: int, pidfd: int) -> None:
        asyncio.get_running_loop().remove_reader(pidfd)
        self._pidfds[tag][pid] = None
        self._report_status(pid, pidfd, _STATUS_POLLS)

    def _report_status(self, pid: int, pidfd: int, polls_left: int) -> None:
        status = _zombie_status(pid)
        if status == 0 and polls_left:  # Without CAP_SYS_PTRACE, another user's zombie always shows 0.
            self._exited[pidfd] = asyncio.get_running_loop().call_later(
                _STATUS_POLL_INTERVAL_S, self._report_status, pid, pidfd, polls_left - 1
            )
            return
        status = status or _reaped_status(pidfd)
        self._exited.pop(pidfd, None)
        self._release(pidfd)
        self._on_exit(pid, status)

    def _release(self, pidfd: int) -> None:
        os.close(pidfd)
        self._available += 1


def _open_pidfds(pidfds: dict[int, int | None]) -> list[tuple[int, int]]:
    """Return the PID and the pidfd of each process that has not exited."""
    return [(pid, pidfd) for pid, pidfd in pidfds.items() if pidfd is not None]


def _zombie_status(pid: int) -> int | None:
    """Return the wait status of a process, or None if it is still running or has been reaped."""
    with suppress(OSError, procfs.IncompleteError):
        if (stat := procfs.read_stat(pid)).is_dead:
            return stat.exit_status
    return None


def _reaped_status(pidfd: int) -> int:
    """Return the wait status of a reaped process, or 0 if the kernel has not kept it."""
    try:
        info = fcntl.ioctl(pidfd, _PIDFD_GET_INFO, _PIDFD_INFO.pack(_PIDFD_INFO_EXIT, 0))
    except OSError:
        return 0
    mask, status = _PIDFD_INFO.unpack(info)
    return int(status) if mask & _PIDFD_INFO_EXIT else 0
