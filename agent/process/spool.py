"""Manages the directory of files that capture the output of kit commands.

Invariants:
- Enough space for typical output is preallocated before a command starts, and a memory file is used if the
  filesystem is full. A script therefore does not fail because /run is full or the directory has been deleted.
- A file that a process still has open for writing is kept, so that `tidy` can limit its size, even after an
  agent restart. Other files are deleted.
- A file that is still empty is reused for the next command. Most checks print nothing, and creating a file
  costs more than reusing one.
- The last `FILE_BYTES` of a file are always preserved. Space is freed at the start of the file, so output
  that is written concurrently, such as a script's final error message, is not lost.
- A file whose output a caller needs completely is not shortened while its command runs.
"""

import ctypes
import errno
import fcntl
import os
import signal
import tempfile
import time
from collections import deque
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from agent.system import syscalls

FILE_BYTES = 1 << 20  # the amount of trailing output that is preserved when a file grows larger
PREALLOCATED_BYTES = 1 << 16  # the space that is preallocated for each file
MAX_SPARE_FILES = 16  # the maximum number of empty files that are kept for reuse
_TIDY_INTERVAL_S = 60
_RECHECK_S = 5  # A writer that remains after this time is a daemon, whose file is left to `tidy`.
_MAX_RECHECKED_FILES = 512
_KEEP_SIZE, _KEEP_SIZE_PUNCH_HOLE = 0x01, 0x01 | 0x02  # linux/falloc.h

_libc = ctypes.CDLL(None, use_errno=True)


class Spool:
    """A directory of reusable files for command output. It should be on a tmpfs (/run/kagemusha/output)."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder.absolute()  # `mkstemp` also returns absolute paths.
        self._spare: list[str] = []
        self._preserved = set[str]()
        self._kept = deque[tuple[str, float]](maxlen=_MAX_RECHECKED_FILES)
        self._tidied_at = 0.0
        self._make_folder()

    def acquire(self, name: str) -> tuple[int, str | None]:
        """Return the descriptor and path of an empty output file for the command `name`, opened for
        appending.

        If no file can be created, return a memory file (memfd) with the path None. That file exists for as
        long as a process has it open.
        """
        while self._spare:
            path = self._spare.pop()
            with suppress(OSError):  # The spare file has been deleted, by `tidy` or externally.
                return os.open(path, os.O_RDWR | os.O_APPEND | os.O_CLOEXEC), path
        try:
            return self._create_file()
        except OSError:
            return syscalls.memfd_create(name[:200]), None

    def preserve(self, path: str) -> None:
        """Keep `tidy` from shortening an acquired file until it is released."""
        self._preserved.add(path)

    def release(self, path: str, name: str) -> None:
        """Release the output file of the command `name` after the command has exited and the agent has closed
        the file.

        Keep the file if a daemon still writes to it, reuse it if it is empty, and otherwise delete it.
        """
        self._preserved.discard(path)
        self._recheck_kept_files()
        with suppress(OSError):  # The file has been deleted externally.
            has_writer = _has_writer(path)
            if has_writer:  # Rename the file to show which command started the writer.
                unique = path.rpartition("/")[2].rpartition("-")[2]  # A reused file may have a prefix.
                kept = f"{self._folder}/{name}-{unique}"
                os.rename(path, kept)  # noqa: PTH104 (Path is slower)
                self._kept.append((kept, time.monotonic() + _RECHECK_S))
            elif has_writer is False:
                self._reuse_or_delete(path)
            else:
                Path(path).unlink()

    def tidy_if_due(self) -> None:
        """Clean up the spool directory with `tidy`, at most once per `_TIDY_INTERVAL_S`."""
        if time.monotonic() - self._tidied_at > _TIDY_INTERVAL_S:
            self._tidied_at = time.monotonic()
            with suppress(OSError):  # For example, /run is full.
                self._make_folder()
                tidy(self._folder, self._preserved)

    def _recheck_kept_files(self) -> None:
        """Reclaim up to two recently kept files whose writers have gone.

        A child that is being spawned briefly shares every descriptor, so a burst would otherwise fill /run.
        """
        for _ in range(min(2, len(self._kept))):
            path, until_s = self._kept.popleft()
            with suppress(OSError):
                if not _has_writer(path):
                    self._reuse_or_delete(path)
                elif time.monotonic() < until_s:
                    self._kept.append((path, until_s))

    def _reuse_or_delete(self, path: str) -> None:
        if len(self._spare) < MAX_SPARE_FILES and _is_reusable(path):
            self._spare.append(path)
        else:
            Path(path).unlink()

    def _make_folder(self) -> None:
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)

    def _create_file(self) -> tuple[int, str]:
        """Create an output file with preallocated space, and return its descriptor and path. Raise OSError on
        failure.
        """
        try:
            file, path = tempfile.mkstemp(dir=self._folder)
        except FileNotFoundError:
            self._make_folder()
            file, path = tempfile.mkstemp(dir=self._folder)
        fcntl.fcntl(file, fcntl.F_SETFL, os.O_APPEND)
        if _libc.fallocate(file, _KEEP_SIZE, ctypes.c_long(0), ctypes.c_long(PREALLOCATED_BYTES)) != 0:
            error = ctypes.get_errno()
            if error in {errno.ENOSPC, errno.EDQUOT}:  # Other errors mean that fallocate is unsupported.
                os.close(file)
                Path(path).unlink()
                raise OSError(error, os.strerror(error), path)
        return file, path


def tidy(folder: Path, preserved: Collection[str] = ()) -> None:
    """Delete the output files that no process has open for writing, and limit the size of the others."""
    for path in folder.iterdir():
        if f"{path}" in preserved:
            continue
        # Also delete the file if that is unknown. A writer then loses only its output.
        if not _has_writer(f"{path}"):
            path.unlink(missing_ok=True)
            continue
        file = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            shorten(file, os.fstat(file).st_size)
        finally:
            os.close(file)


def shorten(file: int, size: int) -> None:
    """Free all but the last `FILE_BYTES` of a file of `size` bytes by punching a hole, which preserves
    offsets.
    """
    if size > FILE_BYTES:
        unwanted = ctypes.c_long(size - FILE_BYTES)
        if _libc.fallocate(file, _KEEP_SIZE_PUNCH_HOLE, ctypes.c_long(0), unwanted) != 0:
            # The filesystem cannot punch holes. Losing output is better than filling the filesystem.
            os.truncate(file, 0)


def _has_writer(path: str) -> bool | None:
    """Return whether any process has the file open for writing, or None if the filesystem does not support
    leases.

    The kernel grants a read lease only on a file without writers (see F_SETLEASE in fcntl(2)). Raise OSError
    if the file cannot be opened.
    """
    reader = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        # By default a lease break sends SIGIO, which would kill the agent.
        fcntl.fcntl(reader, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(reader, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    except BlockingIOError:
        return True
    except OSError:
        return None
    else:
        # A child that is being spawned shares the descriptor. Its lease would block the next open.
        fcntl.fcntl(reader, fcntl.F_SETLEASE, fcntl.F_UNLCK)
        return False
    finally:
        os.close(reader)


def _is_reusable(path: str) -> bool:
    """Return whether a file is empty and still has its preallocated space."""
    status = os.stat(path)  # noqa: PTH116 (runs after every check, and Path is slower)
    return status.st_size == 0 and status.st_blocks > 0
