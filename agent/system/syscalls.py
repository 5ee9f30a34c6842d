"""Linux system calls that some builds of Python do not expose.

Python includes a wrapper only if the headers of its build host declare the call. conda-forge and other
portable distributions build against old headers, so their Python lacks these wrappers even on a current
kernel. Each function here uses Python's wrapper if there is one, and otherwise calls the C library.
"""

import errno
import os
import signal
import struct
from collections.abc import Sequence

# These numbers are the same on all architectures. glibc has functions for the calls only since version 2.36.
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434
_MFD_CLOEXEC, _RWF_NOWAIT = 1, 8  # From linux/memfd.h and linux/fs.h.
_SETGROUPS = {"x86_64": 116, "aarch64": 159}
_PR_SET_DUMPABLE = 4


def pidfd_open(pid: int) -> int:
    """Return a file descriptor that refers to a process. Raise ProcessLookupError if it does not exist."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return _call_libc("syscall", _PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Send a signal to the process that `pidfd` refers to. Raise ProcessLookupError if it was reaped."""
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(pidfd, number)
    else:
        _call_libc("syscall", _PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def memfd_create(name: str) -> int:
    """Return the descriptor of a new anonymous file in memory, which child processes do not inherit."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, _MFD_CLOEXEC)
    return _call_libc("memfd_create", os.fsencode(name), _MFD_CLOEXEC)


def read_cached(file: int, size: int) -> bytes:
    """Return up to `size` bytes from the start of a file. Raise OSError if that would need disk I/O."""
    buffer = bytearray(size)
    if hasattr(os, "RWF_NOWAIT"):
        return bytes(buffer[: os.preadv(file, [buffer], 0, _RWF_NOWAIT)])
    import ctypes  # noqa: PLC0415 (the kits' helper programs load it only if they need it)

    memory = (ctypes.c_char * size).from_buffer(buffer)
    iovec = (ctypes.c_size_t * 2)(ctypes.addressof(memory), size)
    return bytes(buffer[: _call_libc("preadv2", file, ctypes.addressof(iovec), 1, 0, _RWF_NOWAIT)])


def set_file_credentials(uid: int, gid: int, groups: Sequence[int]) -> None:
    """Set the IDs with which only the current thread accesses files, and disable the process's core dumps.

    While the UID is not 0, the thread has none of root's capabilities for files. See setfsuid(2).
    """
    if (number := _SETGROUPS.get(os.uname().machine)) is None:
        raise OSError(errno.ENOSYS, "the number of setgroups is unknown for this architecture")
    import ctypes  # noqa: PLC0415

    libc = ctypes.CDLL(None)
    # The C library's setgroups would change all threads.
    _call_libc("syscall", number, len(groups), struct.pack(f"{len(groups)}I", *groups))
    for function, value in ((libc.setfsgid, gid), (libc.setfsuid, uid)):
        function(ctypes.c_uint(value))
        # These calls report no error, but return the ID that the thread had before.
        if ctypes.c_uint(function(ctypes.c_uint(value))).value != value:
            raise PermissionError(errno.EPERM, f"cannot access files with the ID {value}")
    libc.prctl(_PR_SET_DUMPABLE, 0)  # The kernel has reset this flag to fs.suid_dumpable.


def _call_libc(name: str, *arguments: int | bytes) -> int:
    """Call a function of the C library, and return its result. Raise OSError if it fails or is missing."""
    import ctypes  # noqa: PLC0415

    function = getattr(ctypes.CDLL(None, use_errno=True), name, None)
    if function is None:
        raise OSError(errno.ENOSYS, f"the C library has no function {name}")
    result: int = function(
        *(ctypes.c_long(value) if isinstance(value, int) else value for value in arguments)
    )
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
