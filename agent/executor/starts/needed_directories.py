"""Finds the directories that an application needs, and that nothing on this host would create for it.

A kit creates such a directory only with the rights of the application's user
(`agent.system.files.user_paths`).
"""

import asyncio
import os
from collections.abc import Collection
from pathlib import Path

from agent.system.systemd import tmpfiles
from recovery_kits.contract import Run
from recovery_kits.linux.users import as_user
from recovery_kits.sdk.output import read_output
from recovery_kits.sdk.takeover import NeededDirectory

VOLATILE = Path("/run")  # A reboot empties this directory.
_WRITE_TEST = 'if test -w "$1" && test -x "$1"; then echo yes; fi'


async def find_uncreated(run: Run, directories: Collection[NeededDirectory]) -> list[NeededDirectory]:
    """Return the directories that are missing now or after a reboot, and that their user cannot create.

    May raise CommandFailed, OSError, or KeyError for an unknown user.
    """
    declared = await asyncio.to_thread(tmpfiles.list_directories) if directories else set()
    uncreated = []
    for directory in directories:
        parent = await asyncio.to_thread(_find_lasting_parent, directory.path, declared)
        if parent is not None:
            switch = await asyncio.to_thread(as_user, directory.user)
            if not await read_output(run, *switch, "sh", "-c", _WRITE_TEST, "sh", str(parent)):
                uncreated.append(directory)
    return uncreated


def _find_lasting_parent(name: str, declared: Collection[Path]) -> Path | None:
    """Return the nearest parent of a directory that outlasts a reboot, or None if the directory does."""
    real = Path(os.path.realpath(name))
    lasting = next(
        path
        for path in (real, *real.parents)
        if os.path.isdir(path)  # noqa: PTH112 (it never raises)
        and (path in declared or VOLATILE not in path.parents)
    )
    return None if lasting == real else lasting
