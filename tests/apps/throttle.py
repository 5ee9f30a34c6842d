"""Limits a container's processor time, disk writes or memory, so that pressure inside it spares the host."""

import errno
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tests.machines.machine import wait_until
from tests.systemd.systemd_container import SystemdContainer

CPU_QUOTA_US = 40_000  # In each period of 100 ms.
WRITES_PER_S = 50
_CONTROLLERS = Path("/sys/fs/cgroup")


@contextmanager
def throttled(box: SystemdContainer, root_disk: Path) -> Iterator[None]:
    """Apply the limits during the block. Raise OSError if the host lacks one of the controllers."""
    number = root_disk.stat().st_dev
    device = f"{os.major(number)}:{os.minor(number)}"
    group = box.path("/sys/fs/cgroup")
    with ExitStack() as cleanup:
        if (_CONTROLLERS / "cgroup.controllers").exists():
            (_CONTROLLERS / "cgroup.subtree_control").write_text("+cpu +io")
            for name, prefix, limit in (("cpu", "", CPU_QUOTA_US), ("io", f"{device} wiops=", WRITES_PER_S)):
                (group / f"{name}.max").write_text(f"{prefix}{limit}")
                cleanup.callback((group / f"{name}.max").write_text, f"{prefix}max")
        else:
            cleanup.enter_context(_limited_v1(box, "cpu.cfs_quota_us", str(CPU_QUOTA_US)))
            cleanup.enter_context(
                _limited_v1(box, "blkio.throttle.write_iops_device", f"{device} {WRITES_PER_S}")
            )
        yield


@contextmanager
def short_of_memory(box: SystemdContainer, available_bytes: int) -> Iterator[None]:
    """Let the kernel kill a container's largest process if the container allocates more than this amount."""
    with ExitStack() as cleanup:
        if (_CONTROLLERS / "cgroup.controllers").exists():
            (_CONTROLLERS / "cgroup.subtree_control").write_text("+memory")
            group = box.path("/sys/fs/cgroup")
            limit = int((group / "memory.current").read_text()) + available_bytes
            for name, value in (("memory.max", limit), ("memory.swap.max", 0)):
                (group / name).write_text(str(value))
                cleanup.callback((group / name).write_text, "max")
        else:  # The memory that a process already has stays charged to its former group.
            cleanup.enter_context(_limited_v1(box, "memory.limit_in_bytes", str(available_bytes)))
        yield


@contextmanager
def _limited_v1(box: SystemdContainer, setting: str, value: str) -> Iterator[None]:
    """Keep the container's threads in a new group of a version 1 controller, below this process's group."""
    controller = setting.partition(".")[0]
    memberships = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    own = next(path for _, names, path in memberships if controller in names.split(","))
    group = Path(f"{_CONTROLLERS}/{controller}{own}/kage-{os.getpid()}-{box.machine.name}")
    group.mkdir()
    try:
        (group / setting).write_text(value)
        for threads in box.path("/sys/fs/cgroup").rglob("cgroup.threads"):
            with suppress(FileNotFoundError):  # The unit has stopped.
                _move_threads(threads, group)
        yield
    finally:
        wait_until(lambda: not _move_threads(group / "tasks", group.parent), 60, f"{group} is empty")
        group.rmdir()


def _move_threads(listing: Path, group: Path) -> int:
    """Move the listed threads to a group, and return their number."""
    threads = listing.read_text().split()
    for thread in threads:
        try:
            (group / "tasks").write_text(thread)
        except OSError as error:  # The thread has exited, or is a real-time thread, which no quota limits.
            if error.errno not in {errno.ESRCH, errno.EINVAL}:
                raise
    return len(threads)
