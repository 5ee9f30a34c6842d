"""Reads and replaces configuration files. The functions block, and raise OSError on failure.

Invariants:
- No unprivileged user's link is followed (`agent.system.files.user_paths`), because an application may own
  its directory in /etc.
- A file is replaced or removed atomically, and only after its backup is on disk.
- A file and its backup keep the file's SELinux label. A new file or directory gets the policy's.
"""

import errno
import grp
import os
import pwd
import re
import stat
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from msgspec.structs import replace

from agent.api.requests.files import MAX_FILE_BYTES, FileContent, FileState
from agent.readiness.comparison.file_cache import FileCache
from agent.readiness.comparison.file_facts import Detail, FileFacts, FileKind, find_owner_names, read_facts
from agent.readiness.comparison.scope import Scope
from agent.system.files import file_labels, user_paths

BACKUPS = "replaced-files"  # in the state directory, because a copy beside the file may be included
_TEMPORARY = ".kagemusha-new"
_PEM = re.compile(rb"^-----BEGIN (CERTIFICATE|[A-Z ]*PRIVATE KEY)-----", re.MULTILINE)
_ACL = "system.posix_acl_access"
_write_lock = threading.Lock()  # Every write uses the same temporary name.


def read_file(path: Path, scope: Scope) -> tuple[FileState | None, bytes]:
    """Return the state of a file or None, and up to one byte more than `MAX_FILE_BYTES` of its contents."""
    details = [Detail.USER, Detail.GROUP, Detail.WHOLE_DIGEST]
    if scope.settings(str(path)):
        details.append(Detail.SHARED_DIGEST)
    user_paths.resolve(path.parent)  # A file behind a user's link could not be replaced.
    facts = read_facts(path, scope, details)
    return describe_file(facts), facts.head[: MAX_FILE_BYTES + 1]


def read_state(path: str, scope: Scope) -> FileState | None:
    """Return the state of a file or None. Only a new or changed file is read."""
    return _STATES.get(path, scope)


_STATES = FileCache(lambda path, scope: read_file(Path(path), scope)[0])


def describe_file(facts: FileFacts) -> FileState | None:
    """Return the state that a copy compares and transfers, or None unless the path is a file or a link."""
    if facts.kind not in {FileKind.REGULAR, FileKind.LINK}:
        return None
    state = FileState(user=facts.details[Detail.USER], group=facts.details[Detail.GROUP], link=facts.link)
    if facts.kind is FileKind.LINK:
        return state
    digest = facts.details[Detail.WHOLE_DIGEST]
    can_merge = facts.settings and len(facts.head) <= MAX_FILE_BYTES
    return replace(
        state,
        digest=digest,
        shared_digest=facts.details[Detail.SHARED_DIGEST] if can_merge else digest,
        mode=stat.S_IMODE(facts.mode),
        is_pem=bool(_PEM.search(facts.head, 0, MAX_FILE_BYTES + 1)),
    )


def read_content(path: Path, scope: Scope) -> FileContent:
    """Return a file with what another node needs to install it."""
    state, content = read_file(path, scope)
    needs_target = path.is_symlink() and not scope.moves(path) and path.exists()
    return FileContent(
        state=state, content=content, needs_target=needs_target, parents=describe_parents(path)
    )


def describe_parents(path: Path) -> dict[str, FileState]:
    """Return the owner and mode of each existing directory above a file."""
    return {str(parent): _ownership(parent.stat()) for parent in path.parents if parent.is_dir()}


def back_up(path: Path, state: FileState, content: bytes, state_dir: Path) -> Path:
    """Store a file in a new directory that only root can open, and return the path of the copy."""
    (state_dir / BACKUPS).mkdir(mode=0o700, exist_ok=True)
    prefix = time.strftime("%Y%m%dT%H%M%SZ-", time.gmtime())
    backup = Path(tempfile.mkdtemp(prefix=prefix, dir=state_dir / BACKUPS), path.name)
    write_backup(backup, path, state, content)
    for parent in (state_dir / BACKUPS, state_dir):
        with _open_directory(parent) as directory:
            os.fsync(directory)
    return backup


def write_backup(backup: Path, path: Path, state: FileState, content: bytes) -> None:
    """Write a copy of the file at `path`, with the label that it needs if the operator moves it back."""
    write_file(backup, state, content, {})
    file_labels.label_replacement(backup, path, uses_policy=False)


def write_file(
    path: Path, state: FileState | None, content: bytes, parents: Mapping[str, FileState], *, name: str = ""
) -> None:
    """Replace a file, or remove it if `state` is None. Create missing directories as `parents` describes.

    With `name`, the new version gets that name in the file's directory, and the file stays as it is.
    """
    for parent in reversed(path.parents):
        if not parent.exists() and str(parent) in parents:
            _make_directory(parent, parents[str(parent)])
    with _write_lock, _open_directory(path.parent) as directory:
        if state is None:
            os.unlink(path.name, dir_fd=directory)
        else:
            _discard_temporary(directory)
            try:
                _write_temporary(directory, path, state, content)
                os.replace(_TEMPORARY, name or path.name, src_dir_fd=directory, dst_dir_fd=directory)
            finally:
                _discard_temporary(directory)
        os.fsync(directory)


def remove_file(path: Path) -> None:
    """Remove a file, and return once that is on disk."""
    with _open_directory(path.parent) as directory:
        os.unlink(path.name, dir_fd=directory)
        os.fsync(directory)


def rename_file(path: Path, name: str) -> None:
    """Give a file another name in its directory, and return once that is on disk."""
    with _open_directory(path.parent) as directory:
        os.replace(path.name, name, src_dir_fd=directory, dst_dir_fd=directory)
        os.fsync(directory)


def _write_temporary(directory: int, path: Path, state: FileState, content: bytes) -> None:
    ids = _numeric_ids(state)
    if state.link:
        os.symlink(state.link, _TEMPORARY, dir_fd=directory)
        created = os.open(_TEMPORARY, os.O_PATH | os.O_NOFOLLOW, dir_fd=directory)
        try:
            # The directory's owner can put another file in the place of the new link.
            if os.readlink("", dir_fd=created) != state.link:
                raise FileExistsError(errno.EEXIST, "the new link has been replaced", str(path))
            os.chown(f"/proc/self/fd/{created}", *ids)
        finally:
            os.close(created)
        file_labels.label_replacement(_pinned_path(directory, _TEMPORARY), path)
        return
    descriptor = os.open(_TEMPORARY, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=directory)
    with os.fdopen(descriptor, "wb") as file:
        os.fchown(descriptor, *ids)
        # While SELinux is disabled, a stored label is an ordinary attribute.
        kept = (_ACL,) if file_labels.is_enabled() else (_ACL, file_labels.ATTRIBUTE)
        old = _pinned_path(directory, path.name)
        for name in os.listxattr(old, follow_symlinks=False) if os.path.lexists(old) else ():
            if name in kept:
                os.setxattr(descriptor, name, os.getxattr(old, name, follow_symlinks=False))
        file_labels.label_replacement(_pinned_path(directory, _TEMPORARY), path)
        os.fchmod(descriptor, state.mode)
        file.write(content)
        file.flush()
        os.fsync(descriptor)


def _discard_temporary(directory: int) -> None:
    with suppress(FileNotFoundError):
        os.unlink(_TEMPORARY, dir_fd=directory)


def _make_directory(path: Path, state: FileState) -> None:
    ids = _numeric_ids(state)
    with _open_directory(path.parent) as parent:
        os.mkdir(path.name, 0o700, dir_fd=parent)
        with user_paths.pin_directory(path) as created:
            # The parent's owner can put another directory in the place of the new one.
            if stat.S_IMODE(created.stat().st_mode) & 0o077 or any(created.iterdir()):
                raise FileExistsError(errno.EEXIST, "the new directory has been replaced", str(path))
            file_labels.label_new(_pinned_path(parent, path.name), path)
            os.chown(created, *ids)
            created.chmod(state.mode)
        os.fsync(parent)


@contextmanager
def _open_directory(path: Path) -> Iterator[int]:
    """Yield the descriptor of a directory. Raise PermissionError if a user's link leads to it."""
    with user_paths.pin_directory(path) as pinned:
        descriptor = os.open(pinned, os.O_DIRECTORY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _pinned_path(directory: int, name: str) -> Path:
    """Return a path to an entry of an open directory, which no rename of its parents can redirect."""
    return Path(f"/proc/self/fd/{directory}", name)


def _ownership(status: os.stat_result) -> FileState:
    user, group = find_owner_names(status)
    return FileState(user=user, group=group, mode=stat.S_IMODE(status.st_mode))


def _numeric_ids(state: FileState) -> tuple[int, int]:
    try:
        return (
            int(state.user) if state.user.isdigit() else pwd.getpwnam(state.user).pw_uid,
            int(state.group) if state.group.isdigit() else grp.getgrnam(state.group).gr_gid,
        )
    except KeyError:
        raise OSError(errno.EINVAL, f"create the user and group {state.user}:{state.group} first") from None
