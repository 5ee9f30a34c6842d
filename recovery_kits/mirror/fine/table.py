"""Moves bitmap pages between a leg and a RAM disk. Every function blocks, and raises OSError.

A page is identified by its position on the leg, in units of `PAGE`. A fine bitmap lies within the leg's first
MiB, which a *slot* on a RAM disk mirrors at the same offsets.
"""

import errno
import mmap
import os
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

from recovery_kits.mirror.fine import mapper
from recovery_kits.mirror.fine.mapper import Segment

PAGE, SECTOR, SLOT_BYTES = 4096, 512, 1 << 20
PAGE_SECTORS = PAGE // SECTOR
_READ_TRIES, _READ_PAUSE_S = 100, 0.02  # The pauses outlast a change of every page.
_ONES = b"\xff" * PAGE


class Slot(NamedTuple):
    """The region of a RAM disk that holds the hot pages of one wrapper."""

    device: int
    offset: int


class Placement(NamedTuple):
    """The hot pages of a wrapper and their slot, and the wrapper's size."""

    hot: frozenset[int]
    slot: Slot | None
    size_bytes: int


class Device:
    """Direct, durable I/O on an open block device."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self.number, self.size_bytes = os.fstat(descriptor).st_rdev, os.lseek(descriptor, 0, os.SEEK_END)

    def read(self, offset: int, length: int) -> bytes:
        """Read `length` bytes at `offset`."""
        with mmap.mmap(-1, length) as buffer:
            if os.preadv(self._descriptor, [buffer], offset) != length:
                raise OSError(errno.EIO, f"the read at byte {offset} was incomplete")
            return buffer[:]

    def write(self, offset: int, content: bytes) -> None:
        """Write `content` at `offset`. It is not read back, which would wait for an async relay's backlog."""
        with mmap.mmap(-1, len(content)) as buffer:
            buffer[:] = content
            if os.pwritev(self._descriptor, [buffer], offset) != len(content):
                raise OSError(errno.EIO, f"the write at byte {offset} was incomplete")


@contextmanager
def open_device(path: str, flags: int = os.O_RDWR) -> Iterator[Device]:
    """Open a block device."""
    descriptor = os.open(path, os.O_DIRECT | os.O_DSYNC | os.O_CLOEXEC | flags)
    try:
        yield Device(descriptor)
    finally:
        os.close(descriptor)


def ram_path(number: int) -> str:
    """Return the path of the RAM disk with the device number `number`."""
    link = os.readlink(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}")  # noqa: PTH115
    return f"/dev/{link.rpartition('/')[2]}"


def read_placement(wrapper: str) -> Placement:
    """Return the placement that the active table of `wrapper` has."""
    table, hot, slot = mapper.read_table(wrapper), set[int](), None
    for start, length, device, offset in table:
        if device != table[0].device:
            hot.update(range(start // PAGE_SECTORS, (start + length) // PAGE_SECTORS))
            slot = Slot(device, (offset - start) * SECTOR)
    return Placement(frozenset(hot), slot, sum(segment.length for segment in table) * SECTOR)


def read_merged(wrapper: str, leg: str, offset: int, length: int) -> bytes:
    """Return what a read from `wrapper` would. If its table keeps changing, the result may have more bits."""

    def read_leg() -> bytes:
        with open_device(leg, os.O_RDONLY) as device:
            return device.read(offset, length)

    for _ in range(_READ_TRIES):
        placement = read_placement(wrapper)
        content = bytearray(read_leg())
        if placement.slot is not None:
            with open_device(ram_path(placement.slot.device), os.O_RDONLY) as ram:
                for at in range(0, length, PAGE):
                    if (offset + at) // PAGE in placement.hot:
                        content[at : at + PAGE] = ram.read(placement.slot.offset + offset + at, PAGE)
        if not mapper.is_suspended(wrapper) and read_placement(wrapper) == placement:
            return bytes(content)
        time.sleep(_READ_PAUSE_S)
    return read_leg()


def build_table(leg: Device, hot: Collection[int] = (), slot: Slot | None = None) -> list[Segment]:
    """Return the table that maps the `hot` pages to `slot`, and the rest to `leg`."""
    table, position = [], 0
    for pages in _runs(hot):
        assert slot is not None
        start, length = pages.start * PAGE_SECTORS, len(pages) * PAGE_SECTORS
        table.append(Segment(position, start - position, leg.number, position))
        table.append(Segment(start, length, slot.device, slot.offset // SECTOR + start))
        position = start + length
    return [*table, Segment(position, leg.size_bytes // SECTOR - position, leg.number, position)]


def place(wrapper: str, leg: Device, hot: frozenset[int], slot: Slot, *, header: Header, reads: bool) -> None:
    """Make `hot` the hot pages of a wrapper that md is using.

    Without `reads`, the leg is never read: a new hot page starts with all ones until md rewrites it.
    """
    before = read_placement(wrapper).hot
    warming, cooling = hot - before, before - hot
    with open_device(ram_path(slot.device)) as ram:
        try:
            mapper.suspend(wrapper)
            for pages in _runs(warming):
                offset, length = pages.start * PAGE, len(pages) * PAGE
                ram.write(slot.offset + offset, leg.read(offset, length) if reads else header.cover(pages))
            _write_ones(leg, warming | (hot & {header.page}), header)
            mapper.load(
                wrapper, build_table(leg, hot, slot)
            )  # From here on, any resume activates this table.
            write_back(leg, ram, slot, cooling)
            mapper.resume(wrapper)
        except OSError:
            with suppress(OSError):  # After a failed resume, the kernel keeps the previous table.
                _write_ones(leg, cooling, header)
            mapper.resume(wrapper)
            raise


def write_back(leg: Device, ram: Device, slot: Slot, pages: Collection[int]) -> None:
    """Copy `pages` from RAM to the leg. md must be unable to write to the wrapper meanwhile."""
    for run in _runs(pages):
        leg.write(run.start * PAGE, ram.read(slot.offset + run.start * PAGE, len(run) * PAGE))


class Header(NamedTuple):
    """The bitmap's first page, and the copy of its header that the disk has while that page is hot."""

    page: int
    content: bytes

    def cover(self, pages: range) -> bytes:
        """Return the content that the disk has while `pages` are hot."""
        return b"".join(self.content.ljust(PAGE, b"\xff") if page == self.page else _ONES for page in pages)


def _write_ones(leg: Device, pages: Collection[int], header: Header) -> None:
    for run in _runs(pages):
        leg.write(run.start * PAGE, header.cover(run))


def _runs(pages: Collection[int]) -> Iterator[range]:
    firsts = (page for page in sorted(pages) if page - 1 not in pages)
    ends = (page + 1 for page in sorted(pages) if page + 1 not in pages)
    return map(range, firsts, ends, strict=False)
