"""Lists the passive system calls, with which a thread only waits, reads or manages itself.

Every other call may pass data on. That includes starting a process or a thread, and mapping memory.
A 32-bit program uses other numbers, among which the calls that wait for a timer are not passive.
Source: arch/x86/entry/syscalls/syscall_64.tbl and include/uapi/asm-generic/unistd.h.
"""

from __future__ import annotations

import errno
import os

_MACHINES = ("x86_64", "aarch64")
# Each call has a number for each of the machines, or None where it does not exist.
_CALLS: dict[str, tuple[int, int | None]] = {
    # These calls wait for an event.
    "accept": (43, 202),
    "accept4": (288, 242),
    "clock_nanosleep": (230, 115),
    "epoll_ctl": (233, 21),
    "epoll_pwait": (281, 22),
    "epoll_pwait2": (441, 441),
    "epoll_wait": (232, None),
    "futex": (202, 98),
    "nanosleep": (35, 101),
    "pause": (34, None),
    "poll": (7, None),
    "ppoll": (271, 73),
    "pselect6": (270, 72),
    "restart_syscall": (219, 128),
    "rt_sigsuspend": (130, 133),
    "rt_sigtimedwait": (128, 137),
    "sched_yield": (24, 124),
    "select": (23, None),
    "wait4": (61, 260),
    "waitid": (247, 95),
    # These calls read files and sockets.
    "access": (21, None),
    "close": (3, 57),
    "faccessat": (269, 48),
    "fstat": (5, 80),
    "getdents64": (217, 61),
    "lseek": (8, 62),
    "lstat": (6, None),
    "newfstatat": (262, 79),
    "open": (2, None),
    "openat": (257, 56),
    "pread64": (17, 67),
    "read": (0, 63),
    "readv": (19, 65),
    "recvfrom": (45, 207),
    "recvmmsg": (299, 243),
    "recvmsg": (47, 212),
    "stat": (4, None),
    "statx": (332, 291),
    # These calls concern only the clocks, and the process's own timers, signals and memory.
    "alarm": (37, None),
    "brk": (12, 214),
    "clock_gettime": (228, 113),
    "getpid": (39, 172),
    "getppid": (110, 173),
    "getrusage": (98, 165),
    "gettid": (186, 178),
    "gettimeofday": (96, 169),
    "madvise": (28, 233),
    "mprotect": (10, 226),
    "munmap": (11, 215),
    "rt_sigaction": (13, 134),
    "rt_sigprocmask": (14, 135),
    "sched_getaffinity": (204, 123),
    "setitimer": (38, 103),
    "sysinfo": (99, 179),
    "time": (201, None),
    "timer_settime": (223, 110),
    "timerfd_settime": (286, 86),
    "times": (100, 153),
}


def list_passive_calls() -> set[int]:
    """Return the numbers of the passive calls on this host. Raise OSError for an unknown architecture."""
    if (machine := os.uname().machine) not in _MACHINES:
        raise OSError(errno.ENOSYS, "the system calls of this architecture are unknown")
    column = _MACHINES.index(machine)
    return {number for numbers in _CALLS.values() if (number := numbers[column]) is not None}
