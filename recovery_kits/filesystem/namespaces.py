"""Finds the mounts in other mount namespaces that outlive an unmount in this one.

The functions read only /proc, but their duration grows with the number of processes, so call them in a
worker thread. Source: "Unmount semantics" in the kernel's Documentation/filesystems/sharedsubtree.rst.
"""

import posixpath
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from agent.system.processes import procfs
from agent.system.text import one_line
from recovery_kits.filesystem.mounts import Mount, read_mounts


@dataclass(frozen=True)
class Namespace:
    """The processes and the mount table of a mount namespace."""

    pids: list[int]
    mounts: list[Mount]

    def describe(self, mount: Mount) -> str:
        """Name the namespace's first process and a mount. Arguments may be secret, and are omitted."""
        pid = self.pids[0]
        return one_line(
            f"pid {pid} ({name_of(pid)}) has {mount.source} mounted on {mount.mount_point} "
            "in another mount namespace"
        )


def name_of(pid: int) -> str:
    """Return the name of a process, or "" if it has exited."""
    try:
        return procfs.read_name(pid)
    except OSError:
        return ""


def other_namespaces() -> list[Namespace]:
    """Return the mount namespaces of all visible processes, except that of this process."""
    members, found = defaultdict[str, list[int]](list), list[Namespace]()
    for pid in procfs.list_pids():
        with suppress(OSError):  # The process has exited.
            members[procfs.read_link(pid, "ns/mnt")].append(pid)
    members.pop(procfs.read_link("self", "ns/mnt"), None)
    for pids in members.values():
        with suppress(OSError):
            found.append(Namespace(pids, read_mounts(str(pids[0]))))
    return found


class Propagation:
    """A prediction of the mounts that disappear when the mounts `unmounted` are removed."""

    def __init__(self, mounts: Sequence[Mount], unmounted: Sequence[Mount]) -> None:
        """Index `mounts`, which lists the mounts of all namespaces."""
        self._by_id = {mount.id: mount for mount in mounts}
        self._masters = {mount.shared: mount.master for mount in mounts if mount.shared}
        self._children = defaultdict[str, list[Mount]](list)
        for mount in mounts:
            self._children[mount.parent_id].append(mount)
        self._unmounted = unmounted

    def removes(self, mount: Mount) -> bool:
        """Return whether an unmount reaches `mount`, and no submount keeps it. A doubt counts as True."""
        return any(self._reaches(source, mount) for source in self._unmounted) and all(
            child.mount_point == mount.mount_point or self.removes(child)
            for child in self._children[mount.id]
        )

    def _reaches(self, source: Mount, mount: Mount) -> bool:
        sender, receiver = self._by_id.get(source.parent_id), self._by_id.get(mount.parent_id)
        if sender is None or receiver is None:
            return True  # A chroot hides the parent.
        if not sender.shared or _directory(source, sender) != _directory(mount, receiver):
            return False
        group, seen = receiver.shared or receiver.master, {""}
        while group not in seen:
            if group == sender.shared or group not in self._masters:
                return True
            seen.add(group)
            group = self._masters[group]
        return False


def _directory(mount: Mount, parent: Mount) -> tuple[str, str]:
    """Return the device and path of the directory that a mount covers, which are equal in all namespaces."""
    relative = posixpath.relpath(mount.mount_point, parent.mount_point)
    return parent.device_number, posixpath.normpath(posixpath.join(parent.root, relative))
