"""Finds async relays by the locks on their write records, and kills them.

The relays of all releases hold that lock, so an agent also finds a relay that it did not start. Killing a
relay is safe at any time, because its write record names the writes that it has not delivered.

Invariants:
- A process is signalled through a pidfd, and only if it has the record open after the pidfd was opened.
"""

import errno
import os
import signal
from contextlib import suppress
from pathlib import Path

from agent.system import syscalls
from agent.system.processes import procfs


def kill_relays(directory: Path) -> None:
    """Send SIGKILL to each relay whose write record is in a subdirectory of `directory`.

    The call reads /proc, so run it in a worker thread. Raises OSError.
    """
    for record in directory.resolve().glob("*/record"):
        with suppress(FileNotFoundError):  # The directory of an obsolete relay has just been deleted.
            for pid in _find_lock_owners(record.stat().st_ino):
                if pid != os.getpid():
                    _kill_if_open(pid, record)


def _find_lock_owners(inode: int) -> list[int]:
    """Return the processes that hold an exclusive flock on this inode number of any filesystem.

    The device number is ignored, because stat(2) reports a different one on some filesystems.
    Source: proc_locks(5).
    """
    return [
        lock.pid
        for lock in procfs.read_flocks()
        if lock.is_exclusive and lock.inode == inode and lock.pid > 0
    ]


def _kill_if_open(pid: int, record: Path) -> None:
    with suppress(ProcessLookupError, FileNotFoundError):  # The process has exited.
        try:
            pidfd = syscalls.pidfd_open(pid)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            return  # The process has exited too, but its number still names the session of a child.
        try:
            if any(target == str(record) for _, target in procfs.read_descriptors(pid)):
                syscalls.pidfd_send_signal(pidfd, signal.SIGKILL)
        finally:
            os.close(pidfd)
