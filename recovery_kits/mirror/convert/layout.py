"""The layout of a disk that `kage mirror convert` has turned into a leg, and the label that describes it.

F is the end of the filesystem, and H is the size of the header, which holds md's metadata. A device-mapper
device rearranges the regions of the disk into an ordinary md leg:

    disk   | label, unused | filesystem from 1 MiB to F | header | first MiB | remainder |
           0               1 MiB                        F        F+H         F+H+1 MiB

    leg    | header | first MiB | filesystem from 1 MiB to F | remainder |

Invariants:
- The label is one sector, and it replaces the sector that holds the filesystem's magic number. At every
  moment the disk therefore has either the filesystem's signature or the label, never both and never neither.
- The label is one line of text, so that an operator can map a snapshot with standard tools.
"""

import re
import zlib
from dataclasses import dataclass
from typing import Final, NamedTuple

from recovery_kits.mirror.md.leg import Read
from recovery_kits.mirror.md.superblock import SECTOR

MIB: Final = 1 << 20
BLOCK: Final = 4096
MOVED_BYTES: Final = MIB  # the size of the region at the start of the filesystem that a conversion relocates
HEADER_BYTES: Final = 8 * MIB  # the space for md's superblock, bad block list and bitmap
LABEL_OFFSETS: Final = (0, 1024)  # the superblock offsets of xfs and ext4

_MAGIC = b"KAGEMUSHA-CONVERTED"
_LABEL = re.compile(rb"(?P<text>%s 1 (?P<end>\d{1,18}) (?P<header>\d{1,18})) (?P<crc>[0-9a-f]{8})\n" % _MAGIC)


class LabelError(OSError):
    """The disk has a conversion label that is damaged or has an unknown version."""


class Segment(NamedTuple):
    """A contiguous region of a converted leg and its position on the physical disk, in bytes."""

    leg_offset: int
    length: int
    disk_offset: int


@dataclass(frozen=True, kw_only=True)
class Layout:
    """The byte offsets of the label, the filesystem's end and md's header on a converted disk."""

    label_offset: int
    filesystem_end: int  # F, a multiple of 1 MiB
    header_bytes: int  # H, a multiple of 1 MiB

    @property
    def moved_offset(self) -> int:
        """Return the disk offset to which the conversion relocates the filesystem's first MiB."""
        return self.filesystem_end + self.header_bytes

    @property
    def min_disk_bytes(self) -> int:
        """Return the size of the smallest disk that can hold this layout."""
        return self.moved_offset + MOVED_BYTES

    @property
    def min_peer_bytes(self) -> int:
        """Return the minimum disk size that another node needs for a replica of the converted disk."""
        return self.header_bytes + self.filesystem_end

    def segments(self, disk_bytes: int) -> list[Segment]:
        """Return the segments that make up the leg, in leg order, for a disk of `disk_bytes`."""
        front = self.header_bytes + MOVED_BYTES
        segments = [
            Segment(0, front, self.filesystem_end),
            Segment(front, self.filesystem_end - MOVED_BYTES, MOVED_BYTES),
        ]
        if (remainder := disk_bytes - self.min_disk_bytes) > 0:
            segments.append(Segment(self.moved_offset, remainder, self.min_disk_bytes))
        return segments

    def with_label(self, head: bytes) -> bytes:
        """Return `head`, the first bytes of a disk, with the conversion label inserted at `label_offset`."""
        text = b"%s 1 %d %d" % (_MAGIC, self.filesystem_end // SECTOR, self.header_bytes // SECTOR)
        label = (b"%s %08x\n" % (text, zlib.crc32(text))).ljust(SECTOR, b"\0")
        return head[: self.label_offset] + label + head[self.label_offset + SECTOR :]

    def header_reader(self, read_disk: Read) -> Read:
        """Return a function that reads the leg's md header and first MiB of data directly from the disk.

        The function translates the offsets itself, so it works without the device-mapper device.
        """

        async def read(offset: int, length: int) -> bytes:
            length = min(length, self.header_bytes + MOVED_BYTES - offset)
            return await read_disk(self.filesystem_end + offset, length) if length > 0 else b""

        return read


def parse_label(head: bytes) -> Layout | None:
    """Parse the conversion label in a disk's first block. Return None if there is none. Raises LabelError."""
    offset = next((offset for offset in LABEL_OFFSETS if head.startswith(_MAGIC, offset)), None)
    if offset is None:
        return None
    if (label := _LABEL.match(head, offset)) and int(label["crc"], 16) == zlib.crc32(label["text"]):
        end, header = int(label["end"]) * SECTOR, int(label["header"]) * SECTOR
        if end > MOVED_BYTES and header and not end % MIB and not header % MIB:
            return Layout(label_offset=offset, filesystem_end=end, header_bytes=header)
    raise LabelError("the disk's conversion label is damaged, or was written by a newer version")
