"""Finds the holders of a filesystem that neither `remove` nor `force_remove` could get rid of.

Open files, nested mounts and other mounts in this namespace are no obstacles, because the kit handles them.

Invariants:
- The search reads only /proc and /sys, and never the filesystem itself.
- A holder that the stop of another resource may release is never a certain finding.
"""

import os
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

from agent.system.processes import procfs
from recovery_kits.contract import Finding, ProvidesStorage
from recovery_kits.filesystem.applications import may_release_more, with_relatives
from recovery_kits.filesystem.device import Device
from recovery_kits.filesystem.mounts import Mount, deepest_first, is_below, read_mounts
from recovery_kits.filesystem.namespaces import Propagation, other_namespaces
from recovery_kits.filesystem.users import UserSearch
from recovery_kits.linux.obstacles import SEARCH_THREADS, StopScope

SWAPS, BLOCK_DEVICES = Path("/proc/swaps"), Path("/sys/block")
NFS_EXPORTS = Path("/proc/net/rpc/nfsd.export/content")  # The exports that the kernel holds references to.


async def find_obstacles(mount: Mount, scope: StopScope, *, is_block_device: bool) -> list[Finding]:
    """Return the holders that would still use a mount's filesystem after the resources in `scope` stop."""
    pids = {pid for kit in scope.members for pid in kit.processes()}
    roots = [str(kit.storage().root) for kit in scope.members if isinstance(kit, ProvidesStorage)]

    def search() -> list[Finding]:
        mounts = read_mounts()
        held = (
            [entry for entry in mounts if entry.device_number == mount.device_number]
            if is_block_device
            else [mount]
        )
        points = [*roots, *(entry.mount_point for entry in held)]
        unmounted = [entry for entry in mounts if any(is_below(entry.mount_point, point) for point in points)]
        stop = _Stop(mount, deepest_first(mounts), held, unmounted)
        return [
            # Only the stop of a block device waits for the other namespaces.
            *(stop.namespace_holders(pids) if is_block_device else ()),
            *stop.loop_devices(),
            *stop.swap_files(),
            *(() if any(kit.kind == "nfs" for kit in scope.members) else stop.nfs_exports()),
        ]

    found = await SEARCH_THREADS.run(search)
    for kit in scope.dependents if found else ():
        if await may_release_more(kit):
            condition = f"unless the stop of {kit.tools.tag} releases it"
            return [
                replace(finding, remedy=f"{finding.remedy}, {condition}", certain=False) for finding in found
            ]
    return found


def describe_foreign_mounts(device: Device) -> list[str]:
    """Describe each other namespace in which a device is mounted. Call this in a worker thread."""
    return [
        namespace.describe(mounts[0])
        for namespace in other_namespaces()
        if (mounts := device.filter_mounts(namespace.mounts))
    ]


@dataclass(frozen=True)
class _Stop:
    """The planned unmount of `mount`, in a snapshot of this namespace's mounts."""

    mount: Mount
    mounts: list[Mount]  # All mounts, deepest first.
    held: list[Mount]  # The mounts that must become free.
    unmounted: list[Mount]  # The mounts that this resource and the others in its scope remove.

    def namespace_holders(self, application_pids: Collection[int]) -> Iterator[Finding]:
        """Yield the namespaces that keep the device mounted and belong to none of the applications."""
        namespaces = other_namespaces()
        foreign = [mount for namespace in namespaces for mount in namespace.mounts]
        propagation = Propagation([*self.mounts, *foreign], self.unmounted)
        holders = {
            namespace.pids[0]: (namespace, mount)
            for namespace in namespaces
            for mount in namespace.mounts
            if mount.device_number == self.mount.device_number and not propagation.removes(mount)
        }
        own = with_relatives(application_pids) if holders else set()
        foreign_holders = [holder for holder in holders.values() if own.isdisjoint(holder[0].pids)]
        if not foreign_holders:
            return
        search = UserSearch([self.mount])
        local = set(procfs.list_pids()).difference(
            own, [os.getpid()], *(namespace.pids for namespace in namespaces)
        )
        is_busy = cache(lambda: any(map(search.list_used, local)))
        for namespace, mount in foreign_holders:
            # The kit signals all users if the local mount is busy.
            may_be_killed = any(map(search.list_used, namespace.pids)) and is_busy()
            yield Finding(
                namespace.describe(mount),
                "stop that process, or its container or unit",
                certain=not may_be_killed,
            )

    def loop_devices(self) -> Iterator[Finding]:
        """Yield the loop devices on the filesystem's files, except those that an unmount detaches."""
        for folder in sorted(BLOCK_DEVICES.glob("loop*/loop")):
            device, file = f"/dev/{folder.parent.name}", _read(folder / "backing_file")
            mounts = [
                mount
                for mount in self.mounts
                if mount.source == device or mount.source.startswith(f"{device}p")
            ]
            is_released = _read(folder / "autoclear") == "1" and all(
                mount in self.unmounted for mount in mounts
            )
            if self._contains(file) and not is_released:
                yield Finding(
                    f"the loop device {device} uses {file}", "unmount it, and detach it with losetup"
                )

    def swap_files(self) -> Iterator[Finding]:
        """Yield the active swap files on the filesystem."""
        for path in filter(self._contains, _listed_paths(SWAPS)):
            yield Finding(f"{path} is an active swap file", "deactivate it with swapoff")

    def nfs_exports(self) -> Iterator[Finding]:
        """Yield the directories of the filesystem that the kernel's NFS server uses."""
        for path in filter(self._contains, _listed_paths(NFS_EXPORTS)):
            yield Finding(f"the kernel's NFS server exports {path}", "unexport it with exportfs -u")

    def _contains(self, path: str) -> bool:
        return next((mount for mount in self.mounts if mount.covers(path)), None) in self.held


def _listed_paths(table: Path) -> list[str]:
    """Return the distinct paths in the first column of a kernel table."""
    try:
        return procfs.read_listed_paths(table)
    except OSError:
        return []  # The kernel lacks the feature.


def _read(path: Path) -> str:
    try:
        return procfs.read_attribute(path)
    except OSError:
        return ""  # The device has been detached.
