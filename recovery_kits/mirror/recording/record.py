"""The record of the blocks that one target lacks: memory-mapped files under /run.

Invariants:
- The block bitmap has at most `MAX_BLOCKS` bits. A larger mirror gets larger blocks.
- One process at a time changes the bitmap: first the agent, and then the helper that holds the lock.
"""

from __future__ import annotations

import errno
import fcntl
import json
import mmap
import os
import re
import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple

from recovery_kits.mirror.md.chunks import Chunks

MIN_BLOCK_BYTES, MAX_BLOCKS = 4_096, 1 << 28
_COUNT = struct.Struct("=Q")
_COUNT_AT, _CHUNKS_AT = 8, 16  # The file holds the phase, the number of set blocks, and the two maps.
_NONZERO, _NONZERO_RUN = re.compile(rb"[^\0]"), re.compile(rb"[^\0]+")
_EMPTY_PAGE, _SCAN_BYTES = bytes(256), 256 << 10

Extent = tuple[int, int]  # The offset and the length in bytes, relative to the start of the array.


class Phase(IntEnum):
    """The progress of a recording. A helper outlives an upgrade, so the values must not change."""

    STARTING = 0
    RECORDING = 1
    SWITCHING = 2
    COPYING = 3
    FINISHING = 4
    COMPLETE = 5


class Subject(NamedTuple):
    """The array and the leg that a record describes, as they were when the target left."""

    array: str  # The kernel names of the array, the local leg and the target's leg.
    local: str
    device: str
    membership: int  # See `MdControls.membership`.
    slot: int
    legs: int
    size_bytes: int
    data_offset_bytes: int  # The offset of the data on the target's leg.
    chunk_bytes: int
    superblock: str  # The local leg's md superblock, in hexadecimal.
    min_events: int  # A disk with a lower md event counter is older than the one that left.

    @property
    def block_bytes(self) -> int:
        """Return the amount of data that one bit of the record stands for."""
        return max(MIN_BLOCK_BYTES, 1 << ((self.size_bytes - 1) // MAX_BLOCKS).bit_length())

    @property
    def blocks_at(self) -> int:
        """Return the file offset of the block bitmap, which follows one byte for each of md's chunks."""
        return _CHUNKS_AT + -(-self.size_bytes // self.chunk_bytes)


class BlockRecord:
    """A set of blocks of a mirror, shared between the agent and its helper processes."""

    def __init__(self, directory: Path, subject: Subject | None = None) -> None:
        """Open the record in `directory`. Raises OSError."""
        self.directory, self.path = directory, directory / "record"
        try:
            self.subject = subject or Subject(**json.loads((directory / "subject").read_text()))
            with self.path.open("r+b") as file:
                self._map = mmap.mmap(file.fileno(), 0)
        except (ValueError, TypeError) as error:
            raise OSError(errno.EBADMSG, f"the record in {directory} is invalid: {error}") from error
        self._block_bytes, self._blocks_at = self.subject.block_bytes, self.subject.blocks_at

    @classmethod
    def create(cls, directory: Path, subject: Subject, writes: Iterable[Extent] = ()) -> BlockRecord:
        """Create a record of `writes` to the leg. Raise OSError if it needs over half of the free space."""
        directory.mkdir(mode=0o700, parents=True)
        size_bytes = subject.blocks_at + -(-subject.size_bytes // (8 * subject.block_bytes))
        space = os.statvfs(directory)
        if space.f_bavail * space.f_frsize < 2 * size_bytes:
            raise OSError(errno.ENOSPC, f"{directory} has less than {2 * size_bytes} bytes of free space")
        with (directory / "record").open("wb") as file:
            file.truncate(size_bytes)  # If the tmpfs fills up later, SIGBUS ends the recorder.
        record = cls(directory, subject)
        for offset, length in writes:
            record.add_leg_write(offset, length)
        (directory / "subject").write_text(json.dumps(subject._asdict()))  # Only now can it be adopted.
        return record

    def lock(self) -> None:
        """Wait for the record's lock, and hold it until this process and its children have exited."""
        fcntl.flock(os.open(self.path, os.O_RDONLY), fcntl.LOCK_EX)

    @property
    def phase(self) -> Phase:
        """Return the current phase of the recording."""
        return Phase(self._map[0])

    def enter(self, phase: Phase) -> None:
        """Advance the recording to `phase`."""
        self._map[0] = phase

    @property
    def missing_bytes(self) -> int:
        """Return the total size of the recorded blocks. After a kill of a helper, this is approximate."""
        return int(_COUNT.unpack_from(self._map, _COUNT_AT)[0]) * self._block_bytes

    def add_leg_write(self, leg_offset: int, length: int) -> bool:
        """Add the blocks of a write to the target's leg. Return False if it touches only md's metadata."""
        start = leg_offset - self.subject.data_offset_bytes
        start, end = max(start, 0), min(start + length, self.subject.size_bytes)
        if start >= end:
            return False
        for chunk in range(start // self.subject.chunk_bytes, (end - 1) // self.subject.chunk_bytes + 1):
            self._map[_CHUNKS_AT + chunk] = 1
        self._assign(start, end, is_missing=True)
        return True

    def remove(self, extent: Extent) -> None:
        """Remove an extent that `extents` returned, because the target now has its data."""
        self._assign(extent[0], sum(extent), is_missing=False)

    def chunks(self) -> Chunks:
        """Return the chunks of md's bitmap that contain a recorded write."""
        runs = _NONZERO_RUN.finditer(self._map[_CHUNKS_AT : self._blocks_at])
        return Chunks(tuple((run.start(), run.end() - 1) for run in runs))

    def extents(self, max_bytes: int) -> Iterator[Extent]:
        """Yield the recorded blocks in ascending order, joining adjacent ones up to `max_bytes`."""
        start = end = 0
        for block in self._blocks():
            offset = block * self._block_bytes
            if offset != end or end - start >= max_bytes:
                if end > start:
                    yield start, end - start
                start = offset
            end = min(offset + self._block_bytes, self.subject.size_bytes)
        if end > start:
            yield start, end - start

    def report_error(self, error: OSError) -> None:
        """Leave the first error of a helper for the agent to log."""
        with suppress(OSError), (self.directory / "error").open("x") as file:
            file.write(str(error))

    def read_error(self) -> str:
        """Return the error that a helper has reported, or ""."""
        try:
            return (self.directory / "error").read_text()
        except OSError:
            return ""

    def _blocks(self) -> Iterator[int]:
        with self.path.open("rb", buffering=_SCAN_BYTES) as file:  # The mapping would allocate the holes.
            file.seek(self._blocks_at)
            for at in range(self._blocks_at, len(self._map), len(_EMPTY_PAGE)):
                if (page := file.read(len(_EMPTY_PAGE))) == _EMPTY_PAGE:
                    continue
                for match in _NONZERO.finditer(page):
                    first = 8 * (at - self._blocks_at + match.start())
                    yield from (first + bit for bit in range(8) if match[0][0] >> bit & 1)

    def _assign(self, start: int, end: int, *, is_missing: bool) -> None:
        first, last = start // self._block_bytes, (end - 1) // self._block_bytes
        low, high = self._blocks_at + first // 8, self._blocks_at + last // 8 + 1
        mask = ((1 << (last - first + 1)) - 1) << first % 8
        old = int.from_bytes(self._map[low:high], "little")
        new = old | mask if is_missing else old & ~mask
        self._map[low:high] = new.to_bytes(high - low, "little")
        count = _COUNT.unpack_from(self._map, _COUNT_AT)[0] + new.bit_count() - old.bit_count()
        self._map[_COUNT_AT:_CHUNKS_AT] = _COUNT.pack(max(count, 0))
