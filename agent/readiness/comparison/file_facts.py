"""The one reader of compared files. Each comparison is a pure function of its result (`file_rules`).

Invariants:
- A file is opened once, so all its facts describe the same inode.
- Only a regular file is read, so a pipe or a device cannot block the reader.
- An unprivileged user's link leads only to a file that this user could read
  (`agent.system.files.user_paths`).
"""

import grp
import hashlib
import os
import pwd
import stat
import threading
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import lru_cache, partial
from itertools import chain
from pathlib import Path

from agent.readiness.comparison.scope import Scope
from agent.system.files import user_paths

MAX_HASHED_BYTES = 64 * 1024 * 1024  # The history has only the size of a larger file.
MAX_HEAD_BYTES = 1024 * 1024
NO_EXCLUSIONS = Scope()
MIN_AGE_S = 3.0  # A second change within one tick of the clock could keep a file's status change time.
_CHUNK_BYTES = 64 * 1024
_MAX_LARGE_DIGESTS = 10_000
_large_digests = dict[tuple[int, ...], str]()
_large_lock = threading.Lock()


class FileKind(Enum):
    """The type of a directory entry."""

    MISSING = auto()
    REGULAR = auto()
    LINK = auto()
    OTHER = auto()  # a directory, a device, a pipe or a socket


class Detail(Enum):
    """A fact that is costly to obtain, and is therefore read only on request. Each digest is a SHA-256."""

    USER = auto()  # the name, or the number if it has none
    GROUP = auto()
    WHOLE_DIGEST = auto()  # of the contents, whatever their size
    SHARED_DIGEST = auto()  # of the contents without the settings that may differ
    OWNED_DIGEST = auto()  # of the user, the group, the mode, and those contents or a large size


_DIGESTS = frozenset({Detail.WHOLE_DIGEST, Detail.SHARED_DIGEST, Detail.OWNED_DIGEST})


@dataclass(frozen=True)
class FileFacts:
    """The state of one path at one time."""

    kind: FileKind
    mode: int = 0  # including the bits of the file's type
    size: int = 0
    changed_at: float = 0.0  # the status change time, which is taken after the contents
    link: str = ""  # the target of a symbolic link
    head: bytes = field(default=b"", repr=False)  # the first `MAX_HEAD_BYTES`, which may hold a secret
    settings: Collection[str] = ()  # the names of the settings that may differ
    details: Mapping[Detail, str] = field(default_factory=dict, repr=False)


def read_facts(
    path: Path | str,
    scope: Scope = NO_EXCLUSIONS,
    details: Collection[Detail] = (),
    *,
    follow_links: bool = False,
) -> FileFacts:
    """Return the state of a path with the requested details. This blocks, and may raise OSError."""
    try:
        status = os.stat(path, follow_symlinks=follow_links)  # noqa: PTH116 (Path is slower)
        if stat.S_ISLNK(status.st_mode):
            with user_paths.pin(path, follow=False) as link:
                return _describe_entry(FileKind.LINK, status, details, os.readlink("", dir_fd=int(link.name)))
        if not stat.S_ISREG(status.st_mode):
            return _describe_entry(FileKind.OTHER, status, details)
        descriptor = user_paths.open_descriptor(path, follow=follow_links)
    except FileNotFoundError, NotADirectoryError:
        return FileFacts(FileKind.MISSING)
    try:
        return _read_open_file(descriptor, str(path), scope, details)
    finally:
        os.close(descriptor)


def find_owner_names(status: os.stat_result) -> tuple[str, str]:
    """Return the names of a file's user and group, or the number of one that has none. This blocks."""
    return _look_up_names(status.st_uid, status.st_gid, int(time.monotonic()))


@lru_cache(maxsize=32)
def _look_up_names(uid: int, gid: int, _second: int) -> tuple[str, str]:
    """Return the names of a user and a group. The last argument limits the age of a cached result."""
    user = str(uid)
    group = str(gid)
    with suppress(KeyError):
        user = pwd.getpwuid(uid).pw_name
    with suppress(KeyError):
        group = grp.getgrgid(gid).gr_name
    return user, group


def _describe_owner(status: os.stat_result, details: Collection[Detail]) -> dict[Detail, str]:
    if Detail.USER not in details and Detail.GROUP not in details:
        return {}
    user, group = find_owner_names(status)
    return {Detail.USER: user, Detail.GROUP: group}


def _describe_entry(
    kind: FileKind, status: os.stat_result, details: Collection[Detail], link: str = ""
) -> FileFacts:
    owner = _describe_owner(status, details)
    return FileFacts(kind, mode=status.st_mode, changed_at=status.st_ctime, link=link, details=owner)


def _read_open_file(descriptor: int, path: str, scope: Scope, details: Collection[Detail]) -> FileFacts:
    status = os.fstat(descriptor)
    chunks = iter(partial(os.read, descriptor, _CHUNK_BYTES), b"")
    start = bytearray()
    for chunk in chunks:
        start += chunk
        if len(start) >= MAX_HEAD_BYTES:
            break
    content = bytes(start)
    digests = _hash_contents(chain([content], chunks), status, path, scope, details=details)
    if status.st_size > MAX_HASHED_BYTES and Detail.SHARED_DIGEST in details:
        digests[Detail.SHARED_DIGEST] = _hash_large_file(descriptor, status)
    return FileFacts(
        FileKind.REGULAR,
        mode=status.st_mode,
        size=status.st_size,
        changed_at=os.fstat(descriptor).st_ctime,
        head=content[:MAX_HEAD_BYTES],
        settings=scope.settings(path),
        details=_describe_owner(status, details) | digests,
    )


def _hash_large_file(descriptor: int, status: os.stat_result) -> str:
    """Return the digest of a file. It is cached, because the reading may outlast a check."""
    stamp = status.st_dev, status.st_ino, status.st_size, status.st_ctime_ns
    with _large_lock:
        if stamp in _large_digests:
            return _large_digests[stamp]
        is_settled = time.time() - status.st_ctime > MIN_AGE_S
        with open(descriptor, "rb", closefd=False) as file:
            file.seek(0)
            digest = hashlib.file_digest(file, "sha256").hexdigest()
        if is_settled:
            if len(_large_digests) >= _MAX_LARGE_DIGESTS:
                _large_digests.clear()
            _large_digests[stamp] = digest
        return digest


def _hash_contents(
    chunks: Iterator[bytes], status: os.stat_result, path: str, scope: Scope, *, details: Collection[Detail]
) -> dict[Detail, str]:
    """Return the requested digests. `chunks` is consumed only if one of them depends on the contents."""
    digests = {detail: hashlib.sha256() for detail in details if detail in _DIGESTS}
    if Detail.OWNED_DIGEST in digests:
        header = f"{':'.join(find_owner_names(status))} {status.st_mode}\0"
        digests[Detail.OWNED_DIGEST].update(header.encode(errors="replace"))
    shared_part = None  # It stays None if the nodes must share the whole contents.
    if status.st_size > MAX_HASHED_BYTES:
        shared_part = str(status.st_size).encode()
    elif scope.settings(path):
        content = b"".join(chunks)
        chunks = iter([content])
        shared_part = scope.shared_part(path, content)
    streamed = []
    for detail, digest in digests.items():
        if shared_part is None or detail is Detail.WHOLE_DIGEST:
            streamed.append(digest)
        else:
            digest.update(shared_part)
    for chunk in chunks if streamed else ():
        for digest in streamed:
            digest.update(chunk)
    return {detail: digest.hexdigest() for detail, digest in digests.items()}
