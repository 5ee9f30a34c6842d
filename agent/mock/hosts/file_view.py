"""The arguments with which bubblewrap shows the host's files to a simulated machine.

Invariants:
- Every file of the host is read-only, and its listening Unix sockets are hidden.
- Nothing is created on the host. To add a mount point, the view replaces the parent directory with a tmpfs
  that has the same entries.
"""

import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from agent.system.processes import procfs

Mount = tuple[str, ...]  # An option of bubblewrap, without the destination.

TMPFS: Mount = ("--tmpfs",)
_ROOT = Path("/")
_KERNEL: dict[Path, Mount] = {Path("/dev"): ("--dev",), Path("/proc"): ("--proc",), Path("/run"): TMPFS}


def view_arguments(
    own: Mapping[Path, Mount], readable: Iterable[Path], aliases: Mapping[Path, Path]
) -> list[str]:
    """Return the arguments for a view in which /dev, /proc, /run and the paths in `own` are the machine's.

    The directories in `readable` stay visible even below those paths. `aliases` maps a path of `own` to a
    directory that will be mounted over it, and that therefore needs the same readable directories.
    """
    private = _KERNEL | {Path(os.path.realpath(path)): mount for path, mount in own.items()}
    shown = dict(_find_readable(readable, private))
    mounts: dict[Path, Mount] = {_ROOT: ("--ro-bind", "/"), **shown, **private}

    def is_host_file(path: Path) -> bool:
        return next(parent for parent in path.parents if parent in mounts) not in private

    for _inode, address in procfs.read_unix_listeners("self"):
        if address.startswith("/"):
            path = Path(os.path.realpath(address))
            if os.access(path, os.F_OK) and path.is_socket() and is_host_file(path):
                mounts[path] = ("--ro-bind", os.devnull)
    missing = [path for path in private if is_host_file(path) and not os.access(path, os.F_OK)]
    rebuilt = {next(parent for parent in path.parents if os.access(parent, os.F_OK)) for path in missing}
    for directory in rebuilt:
        mounts[directory] = TMPFS
        for entry in _list(directory):
            mounts.setdefault(entry, _copy(entry))
    for mount_point, directory in aliases.items():
        for path, mount in shown.items():
            if path.is_relative_to(mount_point):
                mounts[directory / path.relative_to(mount_point)] = mount
    arguments = [word for path in sorted(mounts) for word in (*mounts[path], str(path))]
    return arguments + [word for path in sorted(rebuilt) for word in ("--remount-ro", str(path))]


def _find_readable(
    directories: Iterable[Path], private: Mapping[Path, Mount]
) -> Iterator[tuple[Path, Mount]]:
    """Yield the mounts that show those of `directories` that a private directory would hide."""
    shown = set[Path]()
    real = {path: Path(os.path.realpath(path)) for path in directories if os.access(path, os.F_OK)}
    for path in sorted({*real, *real.values()}):
        cover = next((above for above in (path, *path.parents) if above in private or above in shown), None)
        if cover not in private or path in _KERNEL:
            continue
        if cover == path:
            # The directory stays private. Its hidden entries are omitted, because they hold credentials.
            for entry in _list(path):
                if not entry.name.startswith(".") and (os.path.isdir(entry) or os.path.isfile(entry)):  # noqa: PTH112, PTH113
                    shown.add(entry)
                    yield entry, _copy(entry)
        else:
            shown.add(path)
            yield path, ("--ro-bind", str(real.get(path, path)))


def _list(directory: Path) -> list[Path]:
    with suppress(PermissionError):
        return list(directory.iterdir())
    return []


def _copy(entry: Path) -> Mount:
    if entry.is_symlink():
        return ("--symlink", str(entry.readlink()))
    return ("--ro-bind-try", str(entry))
