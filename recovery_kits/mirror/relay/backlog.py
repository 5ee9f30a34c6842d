"""The backlog of an async relay: writes acknowledged to the kernel but not yet durable on the target.

The regions that these writes touch are marked in a write record, a memory-mapped file under /run that
survives if the relay is killed.

Invariants:
- No write is accepted beyond the lag limit, which bounds the backlog's size and the age of its oldest write.
- A write is marked in the record before it is acknowledged, and is cleared only when it is durable on the
  target. After a relay has exited, every acknowledged write outside the marked regions is on the target's
  disk.
"""

import fcntl
import json
import mmap
import re
import struct
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import NamedTuple

_REGION = struct.Struct("=Q")  # The header of a write record: the size of one region in bytes.
_MIN_REGION_BYTES, _MAX_REGIONS = 1 << 16, 1 << 20


@dataclass(frozen=True)
class LagLimit:
    """The maximum replication lag of an async target: the backlog's size, and the age of its oldest write."""

    max_bytes: int
    max_age_ms: int


@dataclass(frozen=True)
class AcceptedWrite:
    """A write that the relay has accepted from the kernel and that the target has not yet confirmed."""

    offset: int
    length: int
    at_ms: int
    after_flush: bool = False


class Load(NamedTuple):
    """An amount of write work for the target, in bytes, write requests and flush barriers."""

    size_bytes: int = 0
    writes: int = 0
    barriers: int = 0

    def plus(self, other: Load, sign: int = 1) -> Load:
        """Return the sum of this load and `other`, or their difference if `sign` is -1."""
        return Load(
            self.size_bytes + sign * other.size_bytes,
            self.writes + sign * other.writes,
            self.barriers + sign * other.barriers,
        )


@dataclass(frozen=True)
class LagReport:
    """The replication lag that an async relay reports to the agent through a JSON file.

    A relay can outlive an upgrade of the agent, so the fields must not be renamed.
    """

    at_ms: int  # The time of the report, on CLOCK_MONOTONIC.
    lag_bytes: int
    lag_ms: int  # The age of the oldest unconfirmed write.
    drained: bool = False  # The relay has finished, and the target has confirmed every write.

    def write(self, path: Path) -> None:
        """Replace the report file atomically. Raises OSError.

        This does not use `replace_file`, which syncs to disk, because the relay must not block on a disk.
        """
        new = path.with_suffix(".new")
        new.write_text(json.dumps(asdict(self)))
        new.replace(path)

    @classmethod
    def read(cls, path: Path) -> LagReport | None:
        """Read a report file, or return None if it is missing or invalid.

        Unknown fields, which a relay of a later release may write, are ignored.
        """
        try:
            values = json.loads(path.read_text())
            return cls(**{field.name: values[field.name] for field in fields(cls) if field.name in values})
        except OSError, ValueError, TypeError:
            return None


def clock_ms() -> int:
    """Return the time of CLOCK_MONOTONIC in milliseconds."""
    return time.monotonic_ns() // 1_000_000


class WriteRecord:
    """A memory-mapped file that marks the regions of a leg that have unconfirmed writes.

    The file has one byte per region. The number of unconfirmed writes in each region is kept in memory.
    """

    def __init__(self, path: Path, size_bytes: int) -> None:
        """Create an empty, locked write record at `path` for a leg of `size_bytes`. Raises OSError."""
        self._region_bytes = max(_MIN_REGION_BYTES, -(-size_bytes // _MAX_REGIONS))
        self._counts = dict[int, int]()
        new = path.with_suffix(".new")
        with new.open("w+b") as file:
            fcntl.flock(file, fcntl.LOCK_EX)  # The mapping keeps the file open, and so holds the lock.
            file.write(_REGION.pack(self._region_bytes))
            file.truncate(_REGION.size + -(-size_bytes // self._region_bytes))
            file.flush()
            self._map = mmap.mmap(file.fileno(), 0)
        new.replace(path)

    def add(self, write: AcceptedWrite) -> None:
        """Mark the regions that `write` touches as having an unconfirmed write."""
        for region in self._regions(write):
            self._counts[region] = self._counts.get(region, 0) + 1
            self._map[_REGION.size + region] = 1

    def drop(self, write: AcceptedWrite) -> None:
        """Remove a confirmed write, and clear each of its regions that has no other unconfirmed write."""
        for region in self._regions(write):
            self._counts[region] -= 1
            if not self._counts[region]:
                del self._counts[region]
                self._map[_REGION.size + region] = 0

    def _regions(self, write: AcceptedWrite) -> range:
        first, last = write.offset, write.offset + max(write.length, 1) - 1
        return range(first // self._region_bytes, last // self._region_bytes + 1)


def read_marked_regions(path: Path) -> Iterator[tuple[int, int]]:
    """Yield the first and last byte offset of each marked region in a relay's write record.

    Raises OSError.
    """
    with path.open("rb") as file:
        (region_bytes,) = _REGION.unpack(file.read(_REGION.size))
        marks = file.read()
    for region in (mark.start() for mark in re.finditer(b"\1", marks)):
        yield region * region_bytes, (region + 1) * region_bytes - 1


def is_record_locked(path: Path) -> bool:
    """Return whether the relay that owns this write record is running, by testing its lock.

    Raises OSError.
    """
    with path.open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


class Backlog:
    """The FIFO queue of one connection's writes that are acknowledged but not yet durable on the target."""

    def __init__(self, bound: LagLimit, record: WriteRecord) -> None:
        self._bound, self._record = bound, record
        self._writes = deque[AcceptedWrite]()
        self.load = Load()

    @property
    def bytes(self) -> int:
        """Return the total size of the unconfirmed writes."""
        return self.load.size_bytes

    def has_room(self, length: int, now_ms: int) -> bool:
        """Return whether a write of `length` bytes can be accepted without exceeding the lag limit.

        An empty backlog accepts any write, so that a write larger than the limit can proceed on its own.
        """
        if not self._writes:
            return True
        return (
            self.bytes + length <= self._bound.max_bytes and self.oldest_ms(now_ms) <= self._bound.max_age_ms
        )

    def accept(self, offset: int, length: int, now_ms: int, *, after_flush: bool = False) -> None:
        """Add a write to the backlog and the write record. Call this before acknowledging the write."""
        write = AcceptedWrite(offset, length, now_ms, after_flush)
        self._record.add(write)
        self._writes.append(write)
        self.load = self.load.plus(Load(length, 1, after_flush))

    def confirm(self) -> Load:
        """Remove the oldest write, now durable on the target, and return its load."""
        write = self._writes.popleft()
        self._record.drop(write)
        confirmed = Load(write.length, 1, write.after_flush)
        self.load = self.load.plus(confirmed, -1)
        return confirmed

    def oldest_ms(self, now_ms: int) -> int:
        """Return the age of the oldest unconfirmed write, or 0 if the backlog is empty."""
        return now_ms - self._writes[0].at_ms if self._writes else 0
