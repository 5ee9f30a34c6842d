"""Finds the packages that own files in replicated directories, and the files that an upgrade has not reached.

An installation on a standby writes beneath the bare mount point, so only one on the owner changes the data.

Invariants:
- A file that a user or an application has written is never reported. dpkg and rpm give a file the time of its
  package's build or an earlier one, in whole seconds, whereas a write gives it the current time.
- A configuration file is never reported, because a package manager may keep it on purpose.
"""

import os
import stat
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from agent.executor.starts.data_placement import resolve
from agent.readiness.comparison.packages import PackageDatabase, has_digest

_NS_PER_S = 1_000_000_000


def find_spellings(directories: Iterable[Path], entries: Iterable[Path]) -> set[str]:
    """Return `directories`, also as they are reached through the links among `entries`. This blocks."""
    links = {entry: resolve(entry) for entry in entries if entry.is_symlink()}
    found = set[str]()
    for directory in directories:
        found.add(str(directory))
        for link, target in links.items():
            if directory.is_relative_to(target):
                found.add(str(link / directory.relative_to(target)))
            elif target.is_relative_to(directory):
                found.add(str(link))
    return found


async def find_packaged_files(
    packages: PackageDatabase, directories: Collection[str]
) -> dict[str, dict[str, str]]:
    """Return the digests of the packaged files below `directories`, by package and path."""
    prefixes = tuple(f"{directory}/" for directory in directories)
    candidates = await packages.owners_below(directories)
    installed = await packages.installed() if candidates else {}
    found = dict[str, dict[str, str]]()
    for package in sorted(candidates & installed.keys()):
        digests = await packages.digests(package)
        if files := {
            path: digest for path, digest in digests.items() if digest and path.startswith(prefixes)
        }:
            found[package] = files
    return found


def find_outdated(files: Mapping[str, str], built_s: float) -> list[str]:
    """Return those of a package's `files` that predate its build at `built_s`. This blocks."""
    return sorted(path for path, digest in files.items() if _is_outdated(Path(path), digest, built_s))


def _is_outdated(path: Path, digest: str, built_s: float) -> bool:
    try:
        status = path.lstat()
    except FileNotFoundError:
        # Both an installation and a later deletion of the file would have changed its directory.
        directory = next(parent for parent in path.parents if parent.exists())
        return directory.stat().st_mtime < built_s
    except NotADirectoryError:
        return False
    return _is_unpacked(status) and status.st_mtime <= built_s and has_digest(path, digest) is False


def _is_unpacked(status: os.stat_result) -> bool:
    """Return whether a regular file's time comes from an archive. Some filesystems round all of its times."""
    is_set = status.st_mtime_ns % _NS_PER_S == 0 and status.st_ctime_ns % _NS_PER_S != 0
    return stat.S_ISREG(status.st_mode) and is_set
