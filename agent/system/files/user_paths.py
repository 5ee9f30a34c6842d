"""Accesses the paths that an unprivileged account can name or replace. The functions block.

Such a path comes from an application's own settings, or leads through a directory that its user can write.
The rules rely on `fs.protected_hardlinks`, which all supported distributions enable.

Invariants:
- Root touches a user's paths only with that user's rights. A caller that knows the user works inside
  `acting_as`, or runs a program as that user. Otherwise, `pin` and `open_file` follow an unprivileged user's
  symbolic link only to a file that this user could open.
- Work that only root can do, such as changing an owner, stays root and follows no unprivileged user's link
  (`resolve`, `pin_directory`).
- A check and the access that it permits use the same descriptor, so a rename between them has no effect.
"""

import errno
import io
import os
import pwd
import stat
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from agent.system import syscalls

_MAX_LINKS = 40  # The kernel has the same limit.
_NO_GROUP = 65_534  # The group of a UID that has no account.


class _Thread(threading.local):
    """The state of the current thread."""

    is_acting = False  # The thread is inside `acting_as`.


class _Entry(NamedTuple):
    """The end of a walk along a path."""

    descriptor: int  # It is opened with O_PATH, which has no effect on a device or a pipe.
    real: str  # The path without links.
    link_owners: set[int]  # The unprivileged owners of the links on the way.


_thread = _Thread()


def is_privileged(uid: int) -> bool:
    """Return whether a user has at least this process's rights, so that it can gain nothing from them."""
    # In a user namespace, the host's root appears as another user.
    return uid in {0, os.geteuid()} or uid == Path("/").stat().st_uid


@contextmanager
def acting_as(user: str | int) -> Iterator[None]:
    """Give the current thread only a user's rights to files. This has no effect in an unprivileged process.

    The block must not await, start a thread or a process, or call `os.access`, which ignores these rights.
    Raise OSError if a named user does not exist.
    """
    uid, gid, name = _look_up(user)
    if os.geteuid() != 0 or uid == 0:
        yield
        return
    assert not _thread.is_acting
    groups = os.getgroups()
    try:
        syscalls.set_file_credentials(uid, gid, os.getgrouplist(name, gid) if name else [])
        _thread.is_acting = True
        yield
    finally:
        _thread.is_acting = False
        syscalls.set_file_credentials(0, os.getegid(), groups)


def call_as[**P, T](user: str | int, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a function inside `acting_as`. This form suits `asyncio.to_thread`."""
    with acting_as(user):
        return work(*args, **kwargs)


def find_owner(path: Path) -> int:
    """Return the UID that owns a path. Raise PermissionError if a user's link makes that a privileged one."""
    with _walk(path) as entry:
        uid = os.fstat(entry.descriptor).st_uid
    if entry.link_owners and is_privileged(uid):
        raise _refuse_link(path)
    return uid


@contextmanager
def pin(path: Path | str, *, follow: bool = True) -> Iterator[Path]:
    """Yield a path to a file's descriptor, which no rename or link can redirect. May raise OSError.

    Without `follow`, a link at the end of the path is pinned itself.
    """
    with _walk(path, follow=follow) as entry, _naming(path, entry.descriptor) as pinned:
        for uid in entry.link_owners:
            with _acting_as_link_owner(uid, path):
                _require_reachable(entry)
        yield pinned


def open_descriptor(path: Path | str, flags: int = os.O_RDONLY, *, follow: bool = True) -> int:
    """Open an existing regular file, and return its descriptor. Raise OSError for any other type of file."""
    with _walk(path, follow=follow) as entry, _naming(path, entry.descriptor) as pinned:
        mode = os.fstat(entry.descriptor).st_mode
        if stat.S_ISDIR(mode):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), str(path))
        if not stat.S_ISREG(mode):
            raise OSError(errno.EINVAL, "not a regular file", str(path))
        # The kernel lets every thread read about its own process, whatever its rights to files are.
        if (_thread.is_acting or entry.link_owners) and entry.real.startswith("/proc/"):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))
        for uid in entry.link_owners:
            with _acting_as_link_owner(uid, path):
                _require_reachable(entry)
                os.close(os.open(pinned, flags & os.O_ACCMODE | os.O_NONBLOCK))
        return os.open(pinned, flags | os.O_NONBLOCK)


def open_file(path: Path | str, *, writable: bool = False) -> io.BufferedIOBase:
    """Open an existing regular file in binary mode. May raise OSError."""
    if writable:
        return os.fdopen(open_descriptor(path, os.O_RDWR), "r+b")
    return os.fdopen(open_descriptor(path), "rb")


def read_bytes(path: Path | str, max_bytes: int = -1) -> bytes:
    """Return the contents of a regular file, or their start. May raise OSError."""
    with open_file(path) as file:
        return file.read(max_bytes)


def read_text(path: Path | str, max_bytes: int = -1) -> str:
    """Return `read_bytes` as text, with replacement characters for invalid UTF-8. May raise OSError."""
    return read_bytes(path, max_bytes).decode(errors="replace")


def resolve(path: Path) -> Path:
    """Return the real path of a file that need not exist. Raise PermissionError at a user's link."""
    for existing in (path, *path.parents):
        with suppress(FileNotFoundError, NotADirectoryError), _walk(existing, is_strict=True) as entry:
            return Path(entry.real, path.relative_to(existing))
    raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))


@contextmanager
def pin_directory(path: Path) -> Iterator[Path]:
    """Yield a path to a directory's descriptor, as `pin` does. Raise PermissionError at a user's link."""
    with _walk(path, is_strict=True) as entry, _naming(path, entry.descriptor) as pinned:
        if not stat.S_ISDIR(os.fstat(entry.descriptor).st_mode):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(path))
        yield pinned


@contextmanager
def pin_parent(path: Path) -> Iterator[Path]:
    """Yield a path to an entry of a directory that `pin_directory` holds, for a call that follows no link."""
    with pin_directory(path.parent) as parent:
        yield parent / path.name


def rename(old: Path, new: Path) -> None:
    """Rename a file or a directory. Raise PermissionError if a user's link leads to either parent."""
    with pin_parent(old) as source, pin_parent(new) as target:
        source.rename(target)


def is_replaceable(path: Path) -> bool:
    """Return whether an unprivileged user may rename a path or one of its parents. May raise OSError."""
    for child in (path, *path.parents[:-1]):
        parent = child.parent.stat()
        is_shared = parent.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
        # In a sticky directory such as /tmp, users cannot replace each other's files.
        is_protected = parent.st_mode & stat.S_ISVTX and is_privileged(child.lstat().st_uid)
        if not is_privileged(parent.st_uid) or (is_shared and not is_protected):
            return True
    return False


def _look_up(user: str | int) -> tuple[int, int, str]:
    """Return a user's UID, primary group and name. The name is "" for a UID that has no account."""
    try:
        account = pwd.getpwnam(user) if isinstance(user, str) else pwd.getpwuid(user)
    except KeyError:
        if isinstance(user, str):
            raise OSError(errno.EINVAL, f"this node has no user {user}") from None
        return user, _NO_GROUP, ""
    return account.pw_uid, account.pw_gid, account.pw_name


def _refuse_link(path: Path | str) -> PermissionError:
    return PermissionError(errno.EPERM, "a symbolic link in this path is not root's", str(path))


@contextmanager
def _acting_as_link_owner(uid: int, path: Path | str) -> Iterator[None]:
    with acting_as(uid):
        try:
            yield
        except PermissionError:
            problem = f"a symbolic link in this path belongs to {_look_up(uid)[2] or uid}, who has no access"
            raise PermissionError(errno.EACCES, problem, str(path)) from None


def _require_reachable(entry: _Entry) -> None:
    """Raise OSError unless the current thread may search all directories above an entry."""
    if not os.path.samestat(os.lstat(entry.real), os.fstat(entry.descriptor)):
        raise FileNotFoundError(errno.ENOENT, "the file has just been replaced", entry.real)


@contextmanager
def _naming(path: Path | str, descriptor: int) -> Iterator[Path]:
    """Yield the path of a descriptor, and replace it with `path` in the errors of the block."""
    pinned = Path(f"/proc/self/fd/{descriptor}")
    try:
        yield pinned
    except OSError as error:
        for attribute in ("filename", "filename2"):
            if (failed := Path(str(getattr(error, attribute)))).is_relative_to(pinned):
                setattr(error, attribute, str(path / failed.relative_to(pinned)))
        raise


@contextmanager
def _walk(path: Path | str, *, follow: bool = True, is_strict: bool = False) -> Iterator[_Entry]:
    """Open a path one name at a time, so that each link is checked and read through one descriptor.

    With `is_strict`, raise PermissionError at an unprivileged user's link. Inside `acting_as`, the thread's
    own rights limit where a link can lead, so its owner does not matter.
    """
    remaining = list(reversed(Path(path).absolute().parts))
    real = "/"
    link_owners = set[int]()
    links = 0
    descriptor = os.open("/", os.O_PATH)
    try:
        while remaining:
            name = remaining.pop()
            with ExitStack() as cleanup:
                try:
                    step = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=descriptor)
                except OSError as error:
                    error.filename = str(path)
                    raise
                status = os.fstat(step)
                if not stat.S_ISLNK(status.st_mode) or not (follow or remaining):
                    cleanup.callback(os.close, descriptor)
                    descriptor = step
                    real = os.path.normpath(os.path.join(real, name))  # noqa: PTH118 (Path is slower)
                    continue
                cleanup.callback(os.close, step)
                if (links := links + 1) > _MAX_LINKS:
                    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))
                if not (_thread.is_acting or is_privileged(status.st_uid)):
                    if is_strict:
                        raise _refuse_link(path)
                    link_owners.add(status.st_uid)
                remaining += reversed(Path(os.readlink("", dir_fd=step)).parts)
        yield _Entry(descriptor, real, link_owners)
    finally:
        os.close(descriptor)
