"""Atomic and durable writes of small files.

Invariants:
- After any failure, including a power loss, `replace_file` leaves either the complete old file or the
  complete new one.
- When `replace_file` or `create_file` returns, both the new content and its directory entry are on disk.
"""

import os
import tempfile
from pathlib import Path

from agent.system.files import file_labels


def replace_file(path: Path, content: bytes, *, mode: int = 0o600) -> None:
    """Atomically replace or create a file, and return once it is on disk. Raise OSError on failure.

    Missing parent directories are created. If `path` is a symbolic link, its target is replaced.
    The file keeps its SELinux label. A new file gets the policy's label if `mode` lets other users read it.
    """
    path = path.resolve() if path.is_symlink() else path  # A parent from `user_paths` stays pinned.
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    new = Path(name)
    try:
        file_labels.label_replacement(new, path, uses_policy=bool(mode & 0o044))
        _write_and_sync(descriptor, content, mode)
        new.replace(path)
    except OSError:
        new.unlink(missing_ok=True)
        raise
    _sync_directory(path.parent)


def create_file(path: Path, content: bytes, *, mode: int = 0o600) -> None:
    """Create a new file, and return once it is on disk.

    Raise FileExistsError if `path` already exists, or another OSError on failure.
    """
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        _write_and_sync(descriptor, content, mode)
        _sync_directory(path.parent)
    except OSError:
        path.unlink(missing_ok=True)
        raise


def _write_and_sync(descriptor: int, content: bytes, mode: int) -> None:
    with open(descriptor, "wb") as file:
        file.write(content)
        file.flush()
        os.fchmod(descriptor, mode)
        os.fsync(descriptor)


def _sync_directory(directory: Path) -> None:
    """Flush a directory to disk, so that a created or renamed file in it survives a power loss."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
