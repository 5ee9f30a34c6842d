"""The lock that admits one guided operation at a time for each hierarchy, unit and directory of a host.

Each subject has a file in the runtime directory, so the lock works on a full disk and without an agent. The
kernel releases it when the holder exits, but not while the holder is suspended. It is an open file
description lock, which, unlike flock(2), can be tested without taking it.

Invariants:
- No two holders share a subject, and a holder of `EVERYTHING` is the only one.
"""

import fcntl
import hashlib
import os
import struct
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import msgspec

from agent.decoding import decode_json

EVERYTHING = "*"
_DIRECTORY = "operations"
_FLOCK = struct.Struct("hhqqi4x")  # struct flock: the type, whence, start, length and PID.
_WHOLE_FILE = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)


class Holder(msgspec.Struct, frozen=True, kw_only=True):
    """The command that holds a lock. The defaults describe one that has not written its name yet."""

    id: str = ""
    command: str = "kage"
    user: str = "root"
    pid: int = 0
    is_repetition: bool = False  # systemd has started it, because the operator's command was killed.


class LockHeldError(Exception):
    """Another command holds the lock."""

    def __init__(self, holder: Holder) -> None:
        process = f", process {holder.pid}" if holder.pid else ""
        super().__init__(f"`{holder.command}` is running on this host (user {holder.user}{process})")


@contextmanager
def hold_lock(runtime_dir: Path, subjects: Collection[str], holder: Holder) -> Iterator[None]:
    """Lock the subjects for the duration of the context. Raise LockHeldError if one is taken."""
    runtime_dir.mkdir(mode=0o700, exist_ok=True)
    (runtime_dir / _DIRECTORY).mkdir(mode=0o700, exist_ok=True)
    with ExitStack() as files:
        for path in sorted({_path(runtime_dir, subject) for subject in subjects}):
            file = files.enter_context(path.open("ab", buffering=0))
            try:
                fcntl.fcntl(file, fcntl.F_OFD_SETLK, _WHOLE_FILE)
            except BlockingIOError:
                raise LockHeldError(_read_holder(path) or Holder()) from None
            file.truncate(0)
            file.write(msgspec.json.encode(holder))
        for other in find_holders(runtime_dir, subjects):
            if other != holder:
                raise LockHeldError(other)
        yield


def find_holders(runtime_dir: Path, subjects: Collection[str] = (EVERYTHING,)) -> list[Holder]:
    """Return the running commands whose locks cover any of the subjects."""
    if EVERYTHING in subjects:
        paths = list((runtime_dir / _DIRECTORY).glob("*.lock"))
    else:
        paths = [_path(runtime_dir, subject) for subject in (*subjects, EVERYTHING)]
    return list(dict.fromkeys(filter(None, map(_read_holder, paths))))


def _read_holder(path: Path) -> Holder | None:
    try:
        with path.open("rb") as file:
            if _FLOCK.unpack(fcntl.fcntl(file, fcntl.F_OFD_GETLK, _WHOLE_FILE))[0] == fcntl.F_UNLCK:
                return None
            return decode_json(file.read(), type=Holder)
    except FileNotFoundError:
        return None
    except msgspec.DecodeError:
        return Holder()


def _path(runtime_dir: Path, subject: str) -> Path:
    return runtime_dir / _DIRECTORY / f"{hashlib.sha256(os.fsencode(subject)).hexdigest()[:32]}.lock"
