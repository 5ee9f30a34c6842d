"""Determines which mounts a process uses, in any mount namespace. Reads only /proc.

Invariants:
- A search reads the mount table once for each mount namespace, and not once for each process.
- Only `find_usage` can block, because it also reads the memory mappings of a process.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress

from agent.system.processes import procfs
from recovery_kits.filesystem.mounts import Mount, is_below, read_mounts


class UserSearch:
    """One search for the users of some mounts. Its mount tables become outdated, so do not keep it."""

    def __init__(self, mounts: Sequence[Mount]) -> None:
        self._mounts = mounts
        self._devices = {mount.device_number for mount in mounts}
        self._own_namespace = procfs.read_link("self", "ns/mnt")
        self._tables = dict[tuple[str, str], list[Mount]]()  # By mount namespace and root directory.

    def list_used(self, pid: int) -> list[Mount]:
        """Return the mounts of which a process has a file or directory open, or [] if it has exited."""
        try:
            table = self._read_table(pid)
        except OSError:
            return []
        # One call of `startswith` discards the links that lead elsewhere, which are nearly all.
        points = tuple(entry.mount_point for entry in table)
        targets = [target for _, target in _read_links(pid) if target.startswith(points)] if points else []
        if not targets:
            return []
        return [
            mount
            for mount in self._mounts
            if any(_is_inside(target, copy) for copy in _select(table, mount) for target in targets)
        ]

    def find_usage(self, pid: int, mount: Mount) -> str | None:
        """Return how a process uses `mount`: "cwd", "root", "exe", "fd N" or "mapped". May raise OSError."""
        if not (copies := self.list_copies(pid, mount)):
            return None
        points = tuple(copy.mount_point for copy in copies)
        for name, target in _read_links(pid):
            if target.startswith(points) and any(_is_inside(target, copy) for copy in copies):
                return name
        if procfs.read_stat(pid).state == "D":
            return None  # Reading the maps of a process in uninterruptible sleep may block.
        mappings = procfs.read_mappings(pid, points)
        is_mapped = any(_is_inside(mapping.target, copy) for mapping in mappings for copy in copies)
        return "mapped" if is_mapped else None

    def list_copies(self, pid: int, mount: Mount) -> list[Mount]:
        """Return the mounts of the same filesystem subtree in a process's namespace. May raise OSError."""
        return _select(self._read_table(pid), mount)

    def _read_table(self, pid: int) -> list[Mount]:
        """Return the mounts of the devices in a process's namespace, at the paths that its links show."""
        view = self._identify_view(pid)
        if view in self._tables:
            return self._tables[view]
        namespace, root = view
        is_own = namespace == self._own_namespace
        table = [
            # The table's paths start at the process's root directory, and those of the links do not.
            entry if root == "/" else entry.rebase(root)
            for entry in read_mounts("self" if is_own else str(pid), self._devices)
        ]
        # A process that has just changed its view, or whose root is detached, does not represent the others.
        if is_own or (self._identify_view(pid) == view and (table or procfs.read_file(pid, "mounts"))):
            self._tables[view] = table
        return table

    def _identify_view(self, pid: int) -> tuple[str, str]:
        """Return the mount namespace of a process, and the directory to which its mount table is limited."""
        namespace = procfs.read_link(pid, "ns/mnt")
        return namespace, "/" if namespace == self._own_namespace else procfs.read_link(pid, "root")


def _select(table: Sequence[Mount], mount: Mount) -> list[Mount]:
    return [
        entry for entry in table if entry.device_number == mount.device_number and entry.root == mount.root
    ]


def _is_inside(target: str, mount: Mount) -> bool:
    """Return whether a path from the kernel is at or below the mount point of `mount`.

    The kernel marks a mount point as deleted only if the source of a bind mount was deleted. Otherwise, a
    path with that ending is another file beside the mount point.
    """
    if mount.root.endswith("//deleted"):
        target = target.removesuffix(procfs.DELETED)
    return is_below(target, mount.mount_point)


def _read_links(pid: int) -> Iterator[tuple[str, str]]:
    """Yield the name and target of the process's cwd, root, exe and file descriptor links in /proc.

    Reading such a link does not access its target, so it cannot block on a hung disk.
    """
    for name in ("cwd", "root", "exe"):
        try:
            yield name, procfs.read_link(pid, name)
        except OSError:  # The process has exited, or is a kernel thread.
            continue
    with suppress(OSError):
        for number, target in procfs.read_descriptors(pid):
            yield f"fd {number}", target
