"""Predicts which processes outside a service the unmount of its filesystem will terminate.

Invariant: the search reads only what the kernel reports without waiting for a disk. It therefore misses a
process that has only mapped a file.
"""

import os
from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress

from agent.system.processes import procfs
from recovery_kits.filesystem.applications import with_relatives
from recovery_kits.filesystem.holders import identify
from recovery_kits.filesystem.mounts import Mount
from recovery_kits.filesystem.users import UserSearch
from recovery_kits.sdk.bystanders import Bystander


def find_bystanders(
    mounts: Sequence[Mount], application_pids: Collection[int], units: Collection[str] = ()
) -> list[Bystander]:
    """Return the users of `mounts` that will outlive the applications. Call this in a worker thread.

    The processes of `units` belong to the applications, even if they have started since the last check.
    """
    # The agent's descendants include the probes that write to the filesystem.
    own = with_relatives({*application_pids, os.getpid()})
    search = UserSearch(mounts)
    users_by_id = defaultdict[str, list[int]](list)
    for pid in procfs.list_pids():
        if pid != 1 and pid not in own and (used := search.list_used(pid)) and not _is_member(pid, units):
            for mount in used:
                users_by_id[mount.id].append(pid)
    found = set[Bystander]()
    for mount in mounts:
        users = users_by_id[mount.id]
        # The kit signals all users of a busy mount, and none if the first unmount succeeds.
        if any(_blocks_unmount(search, pid, mount) for pid in users):
            for pid in users:
                with suppress(OSError, ValueError):  # The process has exited.
                    found.add(identify(pid))
    return sorted(found)


def _is_member(pid: int, units: Collection[str]) -> bool:
    try:
        return procfs.is_in_units(pid, units)
    except OSError:
        return True  # The process has exited.


def _blocks_unmount(search: UserSearch, pid: int, mount: Mount) -> bool:
    """Return whether a process uses `mount` itself or a copy to which its unmount propagates."""
    try:
        copies = search.list_copies(pid, mount)
    except OSError:
        return False  # The process has exited.
    return any(copy.id == mount.id or (mount.shared and (copy.shared or copy.master)) for copy in copies)
