"""Records the files that a container's services open, with fanotify and without the product's help."""

from __future__ import annotations

import ctypes
import os
import select
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.systemd.systemd_container import SystemdContainer

# These constants are from linux/fanotify.h.
_CLOEXEC, _CLASS_CONTENT, _MARK_ADD, _MARK_FILESYSTEM, _OPEN_PERM, _ALLOW = 1, 4, 1, 0x100, 0x10000, 1
_EVENT = struct.Struct("IBBHQii")
_AT_FDCWD = -100


@contextmanager
def opened_files(box: SystemdContainer) -> Iterator[set[str]]:
    """Collect the paths on the container's root filesystem that services open during the block.

    A permission event holds its process until the reply, so even a short-lived process can be identified.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    group = libc.fanotify_init(_CLOEXEC | _CLASS_CONTENT, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    if group < 0:
        raise OSError(ctypes.get_errno(), "fanotify_init failed")
    paths, stop = set[str](), threading.Event()
    reader = threading.Thread(target=_collect, args=(group, paths, stop))
    reader.start()
    try:
        flags, root = _MARK_ADD | _MARK_FILESYSTEM, bytes(box.path("/etc"))
        if libc.fanotify_mark(group, flags, ctypes.c_uint64(_OPEN_PERM), _AT_FDCWD, root):
            raise OSError(ctypes.get_errno(), "fanotify_mark failed")
        yield paths
    finally:
        stop.set()
        reader.join()


def _collect(group: int, paths: set[str], stop: threading.Event) -> None:
    try:
        while not stop.is_set():
            if not select.select([group], [], [], 0.1)[0]:
                continue
            for *_, descriptor, pid in _EVENT.iter_unpack(os.read(group, 100 * _EVENT.size)):
                with suppress(FileNotFoundError, ProcessLookupError):  # The process has been killed.
                    cgroup = Path(f"/proc/{pid}/cgroup").read_text().rpartition("/kage-")[2]
                    if "/system.slice/" in cgroup and not ("/systemd-" in cgroup or "/dbus" in cgroup):
                        paths.add(str(Path(f"/proc/self/fd/{descriptor}").readlink()))
                    os.write(group, struct.pack("iI", descriptor, _ALLOW))
                os.close(descriptor)
    finally:
        os.close(group)  # This also releases the processes that still wait.
