"""Replaces an application's directory with an empty mount point, and puts it back. The functions block.

Invariants:
- No file is deleted, and no directory of the operating system or of Kagemusha is renamed.
- A leftover enters or leaves a private directory only while no other user can enter that directory. Its own
  owner and mode never change.
- No unprivileged user's link is followed (`agent.system.files.user_paths`).
"""

import errno
import os
import shutil
import stat
from contextlib import suppress
from itertools import count
from pathlib import Path

from agent.api.requests.hosts import HostError
from agent.guided.hosts import system
from agent.system.files import file_labels, leftovers, user_paths
from agent.system.manual import page
from agent.system.text import shell_word
from recovery_kits.filesystem.mounts import is_below, read_mounts

ORIGINAL_SUFFIX = ".before-kagemusha"
REPLACE_ATTEMPTS = 20
_RENAME_MARGIN_S = 1.0  # A rename sets the times of an entry and of its new parent within this interval.
# A directory of an application may neither contain one of these trees nor be inside one.
_SYSTEM_TREES = (
    *("/boot", "/dev", "/proc", "/run", "/sys", "/bin", "/sbin", "/lib", "/lib64"),
    *("/usr/bin", "/usr/sbin", "/usr/lib", "/usr/lib64", "/etc/systemd", "/etc/ssh", "/etc/kagemusha"),
    *("/var/lib/dpkg", "/var/lib/rpm", "/var/lib/systemd", "/var/log/journal", "/opt/kagemusha"),
)
_SHARED = ("/home", "/mnt", "/root", "/tmp", "/usr/local", "/usr/share", "/var/cache", "/var/tmp")  # noqa: S108


def mounts_in(path: Path) -> list[str]:
    """Return the mount points at or below a directory."""
    return [mount.mount_point for mount in read_mounts() if is_below(mount.mount_point, str(path))]


def require_replaceable(path: Path, state_dir: Path) -> None:
    """Raise HostError unless a directory, which need not exist, can become a mount point."""
    if path.resolve() != path:
        raise HostError(f"{path} is a link to {path.resolve()}", "use the same directory on every node")
    trees = (*map(Path, _SYSTEM_TREES), state_dir, leftovers.MAIN_DIRECTORY)
    if str(path) in _SHARED or any(path.is_relative_to(tree) or tree.is_relative_to(path) for tree in trees):
        raise HostError(f"{path} is needed on every node", "name only the application's own directories")
    if path.exists() and not path.is_dir():
        raise HostError(f"{path} is not a directory", "name the directory that contains the data")
    if mounts := mounts_in(path):
        raise HostError(
            f"a filesystem is mounted on {mounts[0]}, so the mirror cannot be mounted on {path}",
            f"name directories inside that filesystem, or see {page('docs/how-to/convert-to-mirror.md')}",
        )


def unused_name(path: Path, suffix: str = ORIGINAL_SUFFIX) -> Path:
    """Return a path beside `path` that does not exist."""
    names = (Path(f"{path}{suffix}" + (f"-{number}" if number > 1 else "")) for number in count(1))
    return next(name for name in names if not os.path.lexists(name))


def has_entries(path: Path) -> bool:
    """Return whether `path` is a directory that is not empty."""
    return path.is_dir() and any(path.iterdir())


def rename(old: Path, new: Path) -> None:
    """Rename a directory durably. `new` may be an empty directory. Either path may be a private one."""
    require_private(old)
    make_private_parents(new)
    user_paths.rename(old, new)
    system.run("sync", "--", *map(str, dict.fromkeys((new.parent, old.parent))))
    remove_private_parents(old)


def replace_directory(new: Path, path: Path, suffix: str) -> list[Path]:
    """Rename `new` to `path`, and return the private places to which any files at `path` have moved."""
    places = list[Path]()
    while True:
        if has_entries(path):
            places.append(leftovers.unused_path(path, suffix))
            rename(path, places[-1])
        try:
            rename(new, path)
        except OSError as error:  # Another process may have created a file in the meantime.
            if error.errno not in {errno.ENOTEMPTY, errno.EEXIST} or len(places) >= REPLACE_ATTEMPTS:
                raise
            if not has_entries(path):
                raise
        else:
            return places


def original_place(path: Path) -> Path:
    """Return the private path that a directory gets if it is replaced now."""
    return leftovers.unused_path(path, ORIGINAL_SUFFIX)


def require_private(place: Path) -> None:
    """Raise HostError if `place` is in a private directory that another user has created or can enter."""
    directory = leftovers.enclosing_directory(place)
    if directory and os.path.lexists(directory) and not leftovers.is_private(directory):
        quoted = shell_word(directory)
        raise HostError(
            f"{directory} is for copies of application data, but is not a directory that only root can enter",
            f"if `kage` has created it, run `chown -h root {quoted} && chmod 700 {quoted}`; otherwise rename "
            "it. Then run the same command again",
        )


def make_private_parents(place: Path) -> None:
    """Create the parents of a private path durably. Raise HostError if another user could enter them."""
    created = []
    for parent in reversed(_private_parents(place)):
        with suppress(FileExistsError), user_paths.pin_parent(parent) as pinned:
            pinned.mkdir(mode=0o700)
            created.append(str(parent.parent))
        require_private(place)
    if created:
        system.run("sync", "--", *created)


def remove_private_parents(place: Path) -> None:
    """Remove the parents of a private path that have become empty."""
    with suppress(OSError):
        for parent in _private_parents(place):
            _remove_directory(parent)


def secure(path: Path) -> Path:
    """Move a leftover of release 0.4.0 to its private directory if that is possible, and return its path."""
    if os.path.lexists(path) and not leftovers.enclosing_directory(path):
        with suppress(HostError, OSError):  # `kage doctor` reports a leftover that has stayed.
            if os.path.lexists(place := leftovers.private_path(path)):  # It dates from before a downgrade.
                rename(place, unused_name(place, ""))
            rename(path, place)
    return leftovers.current_path(path)


def make_mount_point(path: Path, original: Path | None = None) -> None:
    """Create a directory that every user can reach, and that only root can write to.

    It gets the group, the label and the other permissions of any `original`.
    """
    for directory in (*reversed(path.parents), path):
        if not directory.exists():
            with user_paths.pin_parent(directory) as new:
                new.mkdir()
                file_labels.label_new(new, directory)
            with user_paths.pin_directory(directory) as created:
                if not any(created.iterdir()):  # The parent's owner may have put another directory there.
                    created.chmod(0o755)
    if original is not None and original.exists():
        with user_paths.pin_directory(original) as old, user_paths.pin_directory(path) as point:
            os.chown(point, os.geteuid(), old.stat().st_gid)
            shutil.copystat(old, point)
            point.chmod(stat.S_IMODE(old.stat().st_mode) & ~0o022)  # This also limits the entries of an ACL.
    system.run("sync", "--", str(path.parent))


def remove_mount_point(path: Path, suffix: str) -> Path | None:
    """Take a bare mount point away, so that root's writes fail too. Return the place of any files in it."""
    try:
        _remove_directory(path)
    except OSError as error:
        if error.errno in {errno.ENOTEMPTY, errno.EEXIST} and not mounts_in(path):
            rename(path, place := leftovers.unused_path(path, suffix))
            return place
    return None


def put_back(path: Path, original: Path | None) -> None:
    """Give the `original` its name back, or remove the mount point if there was no directory."""
    if original is None:
        if path.is_dir() and not has_entries(path):
            _remove_directory(path)
    elif original.exists():
        require_private(original)
        if file_labels.is_enabled() and _may_be_relabelled(original):
            file_labels.undo_relabel(original, path)
        replace_directory(original, path, leftovers.STRAY_SUFFIX)


def _remove_directory(path: Path) -> None:
    with user_paths.pin_parent(path) as pinned:
        pinned.rmdir()


def _may_be_relabelled(original: Path) -> bool:
    """Return whether the attributes of an original have changed since it entered its private directory."""
    if not leftovers.enclosing_directory(original):  # Another user could swap its entries during a repair.
        return False
    return original.lstat().st_ctime > original.parent.stat().st_mtime + _RENAME_MARGIN_S


def _private_parents(place: Path) -> list[Path]:
    directory = leftovers.enclosing_directory(place)
    return [parent for parent in place.parents if directory and parent.is_relative_to(directory)]
