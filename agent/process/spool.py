"""The files that commands print into, in a folder of their own.

Keeps:
- room for what most commands print is had before one begins, in memory where the disk has none: that /run is
  full makes no script fail, nor does it that somebody cleaned the folder away;
- a file that somebody still writes to stays, so that `tidy` can find it, in this life of the agent or
  the next, and shorten it when it has grown; the others are deleted;
- one that nobody has printed into serves the next command: most checks print nothing, and to make a file
  costs more than to use it;
- the last FILE_BYTES of a file are always there: it is shortened at its beginning, so that nothing is lost
  that a script prints at the same moment, its last words before all.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import signal
import tempfile
import time
from contextlib import suppress
from pathlib import Path

FILE_BYTES = 1 << 20  # of a file that has grown beyond this, so many last ones are kept
ROOM_BYTES = 1 << 16  # had in advance
MOST_SPARE = 16  # files without a command
_TIDY_EVERY_S = 60
_KEEP_SIZE, _KEEP_SIZE_PUNCH_HOLE = 0x01, 0x01 | 0x02  # linux/falloc.h

_libc = ctypes.CDLL(None, use_errno=True)


class Spool:
    """The folder; it belongs on a tmpfs (/run/kagemusha/output)."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._spare: list[str] = []
        self._tidied_at = 0.0
        self._make_folder()

    def take(self, name: str) -> tuple[int, str | None]:
        """An empty file for the command `name`, open for appending, and its path.

        None for a path: it is in memory, for as long as somebody has it open.
        """
        while self._spare:
            path = self._spare.pop()
            with suppress(OSError):  # it was tidied, or cleaned away
                return os.open(path, os.O_RDWR | os.O_APPEND | os.O_CLOEXEC), path
        try:
            return self._make()
        except OSError:
            return os.memfd_create(name[:200]), None

    def give_back(self, path: str, name: str) -> None:
        """The command `name` has ended, and this agent has closed its file."""
        with suppress(OSError):  # it was cleaned away
            held = _is_held(path)
            if held:  # its name shall say by what
                Path(path).rename(self._folder / f"{name}-{Path(path).name}")
            elif held is False and len(self._spare) < MOST_SPARE and _is_as_new(path):
                self._spare.append(path)
            else:
                Path(path).unlink()

    def tidy_sometimes(self) -> None:
        """`tidy`, when that was some time ago."""
        if time.monotonic() - self._tidied_at > _TIDY_EVERY_S:
            self._tidied_at = time.monotonic()
            with suppress(OSError):  # a full /run
                self._make_folder()
                tidy(self._folder)

    def _make_folder(self) -> None:
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)

    def _make(self) -> tuple[int, str]:
        """A new file with its room; raises OSError."""
        try:
            file, path = tempfile.mkstemp(dir=self._folder)
        except FileNotFoundError:
            self._make_folder()
            file, path = tempfile.mkstemp(dir=self._folder)
        fcntl.fcntl(file, fcntl.F_SETFL, os.O_APPEND)
        if _libc.fallocate(file, _KEEP_SIZE, ctypes.c_long(0), ctypes.c_long(ROOM_BYTES)) != 0:
            error = ctypes.get_errno()
            if error in {errno.ENOSPC, errno.EDQUOT}:  # else a filesystem that knows no such thing
                os.close(file)
                Path(path).unlink()
                raise OSError(error, os.strerror(error), path)
        return file, path


def tidy(folder: Path) -> None:
    """Delete files that nobody writes to any more; shorten those that have grown."""
    for path in folder.iterdir():
        if not _is_held(f"{path}"):  # nor where nobody can tell: a writer loses only its output by that
            path.unlink(missing_ok=True)
            continue
        file = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            shorten(file, os.fstat(file).st_size)
        finally:
            os.close(file)


def shorten(file: int, size: int) -> None:
    """Give back the room of all but the last FILE_BYTES of `size`; the offsets of what stays don't change."""
    if size > FILE_BYTES:
        unwanted = ctypes.c_long(size - FILE_BYTES)
        if _libc.fallocate(file, _KEEP_SIZE_PUNCH_HOLE, ctypes.c_long(0), unwanted) != 0:
            os.truncate(file, 0)  # a filesystem without holes: a full one would be worse than lost output


def _is_held(path: str) -> bool | None:
    """Has anybody the file open for writing? None where the filesystem doesn't tell; raises OSError.

    A read lease is granted only on a file that nobody has: fcntl(2), F_SETLEASE.
    """
    reader = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        fcntl.fcntl(reader, fcntl.F_SETSIG, signal.SIGURG)  # breaking a lease sends SIGIO, which kills
        fcntl.fcntl(reader, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    except BlockingIOError:
        return True
    except OSError:
        return None
    else:
        return False
    finally:
        os.close(reader)


def _is_as_new(path: str) -> bool:
    """Is it empty, with its room?"""
    found = os.stat(path)  # noqa: PTH116 (after each check: a Path costs more than this)
    return found.st_size == 0 and found.st_blocks > 0
