"""Lists the processes of a control group (cgroup). Reads only kernel memory, so it never waits for a disk."""

import os
from contextlib import suppress
from pathlib import Path

_EMPTY_LINKS = 2  # the link count of a directory without subdirectories


def pids_in(cgroup: Path) -> list[int]:
    """Return the PIDs in a cgroup directory and in its descendants, or [] if the cgroup does not exist."""
    pids, folders = list[int](), [str(cgroup)]
    # This runs after every check, so it avoids the overhead of Path and of needless directory listings.
    for folder in folders:
        with suppress(OSError):  # The cgroup has been removed.
            with open(f"{folder}/cgroup.procs", "rb") as procs:  # noqa: PTH123 (faster than Path)
                pids += map(int, procs.read().split())
            if os.stat(folder).st_nlink > _EMPTY_LINKS:  # noqa: PTH116
                folders += [entry.path for entry in os.scandir(folder) if entry.is_dir()]
    return pids
