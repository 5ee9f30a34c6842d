"""Records the files that a container's services open, with fanotify and without the product's help."""

import ctypes
import os
import select
import struct
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from tests.apps.hierarchy import Hierarchy
from tests.apps.site import OWNER
from tests.systemd.systemd_container import SystemdContainer

# These constants are from linux/fanotify.h.
_CLOEXEC, _CLASS_CONTENT, _MARK_ADD, _MARK_FILESYSTEM, _OPEN_PERM, _ALLOW = 1, 4, 1, 0x100, 0x10000, 1
_EVENT = struct.Struct("IBBHQii")
_AT_FDCWD = -100


@dataclass(frozen=True)
class Observation:
    """The files that an application has opened, and the users that run it."""

    paths: set[str]
    users: set[str]


def observe(hierarchy: Hierarchy) -> Observation:
    """Restart an unprotected application on the first node, and observe it while it serves the client."""
    site = hierarchy.site
    units = hierarchy.service.units
    owner = site.boxes[OWNER]
    site.require(OWNER, f"systemctl stop {units}")
    with _opened_files(owner, units.split()) as opened:
        site.require(OWNER, f"systemctl start {units}")
        hierarchy.require_service(OWNER, "its installation")
    # systemd reads these files on the application's behalf.
    listed = site.require(OWNER, f"systemctl show --value --property EnvironmentFiles {units}")
    opened |= {word for word in listed.split() if word.startswith("/")}
    processes = map(str.split, owner.run("ps", "-e", "-o", "user:32=,cgroup:300=").splitlines())
    users = {user for user, cgroup in processes if any(f"/{unit}" in cgroup for unit in units.split())}
    site.note(f"{hierarchy.service.name} has opened: {' '.join(sorted(opened))}")
    return Observation(opened, users)


@contextmanager
def _opened_files(box: SystemdContainer, units: Sequence[str]) -> Iterator[set[str]]:
    """Collect the paths on the container's root filesystem that the units open during the block.

    A permission event holds its process until the reply, so even a short-lived process can be identified.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    group = libc.fanotify_init(_CLOEXEC | _CLASS_CONTENT, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    if group < 0:
        raise OSError(ctypes.get_errno(), "fanotify_init failed")
    paths, stop = set[str](), threading.Event()
    reader = threading.Thread(target=_collect, args=(group, units, paths, stop))
    reader.start()
    try:
        flags, root = _MARK_ADD | _MARK_FILESYSTEM, bytes(box.path("/etc"))
        if libc.fanotify_mark(group, flags, ctypes.c_uint64(_OPEN_PERM), _AT_FDCWD, root):
            raise OSError(ctypes.get_errno(), "fanotify_mark failed")
        yield paths
    finally:
        stop.set()
        reader.join()


def _collect(group: int, units: Sequence[str], paths: set[str], stop: threading.Event) -> None:
    try:
        while not stop.is_set():
            if not select.select([group], [], [], 0.1)[0]:
                continue
            for *_, descriptor, pid in _EVENT.iter_unpack(os.read(group, 100 * _EVENT.size)):
                with suppress(FileNotFoundError, ProcessLookupError):  # The process has been killed.
                    cgroup = Path(f"/proc/{pid}/cgroup").read_text().rpartition("/kage-")[2]
                    if any(f"/{unit}" in cgroup for unit in units):
                        paths.add(str(Path(f"/proc/self/fd/{descriptor}").readlink()))
                    os.write(group, struct.pack("iI", descriptor, _ALLOW))
                os.close(descriptor)
    finally:
        os.close(group)  # This also releases the processes that still wait.
