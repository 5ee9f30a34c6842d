"""Locates the private directories that hold staging copies and replaced originals. The functions block.

A web server may publish the parent of a data directory, and `chown -R` may open whatever is in it. The
private directory is therefore as far from the data as a rename can reach: in /var/lib, or else at the top of
the data's filesystem. Inside it, a leftover has the full path that it would have beside the data, which is
where release 0.4.0 put it.
"""

import fcntl
import glob
import os
import stat
import struct
from contextlib import suppress
from itertools import count, takewhile
from pathlib import Path

from agent.system.processes import procfs

MAIN_DIRECTORY = Path("/var/lib/kagemusha-leftovers")  # A purge of the package deletes the state directory.
DIRECTORY_NAME = ".kagemusha-leftovers"  # At the top of any other filesystem.
STRAY_SUFFIX = ".unused"  # For the files that were created in a bare mount point.
_FS_IOC_FSGETXATTR, _FS_IOC_GETFLAGS, _FS_ENCRYPT_FL = 0x801C581F, 0x80086601, 0x800  # From linux/fs.h.


def private_directory(path: Path) -> Path:
    """Return the private directory into which `path` can be renamed. Neither of them needs to exist."""
    parents = [parent for parent in path.parents if parent.is_dir()]
    domain = _rename_domain(parents[0])
    if _rename_domain(MAIN_DIRECTORY.parent) == domain:
        return MAIN_DIRECTORY
    *_, top = parents[0], *takewhile(lambda parent: _rename_domain(parent) == domain, parents[1:])
    return top / DIRECTORY_NAME


def private_path(path: Path, directory: Path | None = None) -> Path:
    """Return the place of `path` in its private directory, or in the given one."""
    return (directory or private_directory(path)) / path.relative_to("/")


def unused_path(path: Path, suffix: str, directory: Path | None = None) -> Path:
    """Return a private place for `path`. A name that is in use beside `path` is left free for that entry."""
    names = (Path(f"{path}{suffix}" + (f"-{number}" if number > 1 else "")) for number in count(1))
    places = ((name, private_path(name, directory)) for name in names)
    return next(place for name, place in places if not (os.path.lexists(name) or os.path.lexists(place)))


def used_paths(path: Path, suffix: str, since_ns: int = 0) -> list[Path]:
    """Return the places that `unused_path` has given to `path`, and that have changed since `since_ns`."""
    places = private_path(path).parent.glob(f"{glob.escape(path.name + suffix)}*")
    return sorted(place for place in places if place.lstat().st_ctime_ns >= since_ns)


def enclosing_directory(path: Path) -> Path | None:
    """Return the private directory that contains `path`, or None."""
    return next(
        (item for item in path.parents if item == MAIN_DIRECTORY or item.name == DIRECTORY_NAME), None
    )


def is_private(directory: Path) -> bool:
    """Return whether a directory, not a link to one, admits only root or this user."""
    try:
        info = directory.lstat()
    except FileNotFoundError:
        return False
    # The group bits are also the mask of any ACL.
    return stat.S_ISDIR(info.st_mode) and info.st_uid in {0, os.geteuid()} and not info.st_mode & 0o077


def current_path(path: Path) -> Path:
    """Return the place of a leftover that was at `path`, and may have moved to its private directory."""
    if os.path.lexists(path) or enclosing_directory(path):
        return path
    directory = private_directory(path)
    moved = private_path(path, directory)
    return moved if is_private(directory) and os.path.lexists(moved) else path


def _rename_domain(directory: Path) -> tuple[object, ...]:
    """Return a directory's mount, subvolume, quota project and encryption, which a rename cannot cross."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        mount = procfs.read_fields("self", f"fdinfo/{descriptor}").get("mnt_id")
        project = flags = 0
        with suppress(OSError):  # The filesystem has no projects.
            (project,) = struct.unpack_from("12xI", fcntl.ioctl(descriptor, _FS_IOC_FSGETXATTR, bytes(28)))
        with suppress(OSError):  # The filesystem has no inode flags.
            (flags,) = struct.unpack_from("I", fcntl.ioctl(descriptor, _FS_IOC_GETFLAGS, bytes(8)))
        return mount, os.fstat(descriptor).st_dev, project, flags & _FS_ENCRYPT_FL
    finally:
        os.close(descriptor)
