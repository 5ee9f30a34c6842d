"""Parser for the kernel's mount table, /proc/PID/mountinfo. Reading it accesses no mounted filesystem.

Source: proc_pid_mountinfo(5).
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace
from functools import lru_cache

from agent.system.processes import procfs

_CACHED_MOUNTS = 4_096


@dataclass(frozen=True)
class Mount:
    """One entry of the kernel's mount table (a line of /proc/PID/mountinfo)."""

    device_number: str  # "MAJOR:MINOR", such as "259:1".
    root: str  # The directory of the filesystem that is mounted; "/" unless a subtree is mounted.
    mount_point: str
    read_only: bool  # True if either this mount or its superblock is read-only.
    type: str
    source: str  # The mounted device, such as "/dev/nvme1n1p1".
    id: str = field(default="", compare=False)  # Unique across all mount namespaces.
    parent_id: str = field(default="", compare=False)
    # The peer group with which the mount shares events, and the one from which it only receives them.
    shared: str = field(default="", compare=False)
    master: str = field(default="", compare=False)
    has_context: bool = field(default=False, compare=False)  # The mount gives every file one SELinux label.
    # ext4 refuses writes after an error. Since Linux 6.15, it no longer shows that with the option `ro`.
    is_aborted: bool = field(default=False, compare=False)

    @property
    def refuses_writes(self) -> bool:
        """Return whether the filesystem is read-only, by its options or after an error."""
        return self.read_only or self.is_aborted

    def covers(self, path: str) -> bool:
        """Return whether `path` is this mount's mount point or lies below it."""
        return is_below(path, self.mount_point)

    def rebase(self, root: str) -> Mount:
        """Return a mount from the table of a process in the chroot `root`, as it is seen from outside."""
        return replace(self, mount_point=root + self.mount_point.rstrip("/"))


def is_below(path: str, folder: str) -> bool:
    """Return whether `path` equals `folder` or lies below it. Both must be absolute and normalized."""
    return path == folder or path.startswith(folder.rstrip("/") + "/")


def read_mounts(process: str = "self", devices: Collection[str] | None = None) -> list[Mount]:
    """Return the mounts that are visible to a process, or only those with the device numbers `devices`.

    Raises OSError if the process has exited.
    """
    lines = procfs.read_lines(process, "mountinfo")
    if devices is not None:
        lines = [line for line in lines if line.split(" ", 3)[2] in devices]
    return list(map(_parse_own if process == "self" else _parse, lines))


def top_mount(mounts: Iterable[Mount], mount_point: str) -> Mount | None:
    """Return the topmost (most recent) mount on `mount_point`, or None if nothing is mounted there."""
    return next((mount for mount in reversed(list(mounts)) if mount.mount_point == mount_point), None)


def deepest_first(mounts: Iterable[Mount]) -> list[Mount]:
    """Sort mounts into unmount order: deepest mount point first, and the most recent first at equal depth."""
    by_depth = sorted(mounts, key=lambda mount: mount.mount_point.rstrip("/").count("/"))
    return by_depth[::-1]


def _parse(line: str) -> Mount:
    before, separator, after = line.partition(" - ")
    fields, rest = before.split(" "), after.split(" ")
    if not separator or len(fields) < 6 or len(rest) < 2:
        raise ValueError(f"malformed line in mountinfo: {line!r}")
    groups = dict(entry.partition(":")[::2] for entry in fields[6:])
    return Mount(
        device_number=fields[2],
        root=procfs.unescape(fields[3]),
        mount_point=procfs.unescape(fields[4]),
        read_only="ro" in fields[5].split(",") or "ro" in rest[-1].split(","),
        type=rest[0],
        source=procfs.unescape(rest[1]),
        id=fields[0],
        parent_id=fields[1],
        shared=groups.get("shared", ""),
        master=groups.get("master", ""),
        has_context=",context=" in rest[-1],
        is_aborted="emergency_ro" in rest[-1].split(","),
    )


# Each check of a filesystem reads this namespace's table on the event loop, and its lines rarely change.
_parse_own = lru_cache(_CACHED_MOUNTS)(_parse)
