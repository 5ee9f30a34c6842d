"""Disk images with an ext4 or xfs superblock, before and after their in-place conversion into a mirror
leg.
"""

import random
import struct

from recovery_kits.mirror.convert.layout import MIB, Layout
from tests.kits.mirror.legs import DiskLeg

FILESYSTEM_BYTES = 3 * MIB
HEADER_BYTES = MIB  # The data offset of a `DiskLeg`.


def filesystem_image(kind: str, size_bytes: int = FILESYSTEM_BYTES, *, clean: bool = True) -> bytes:
    """Return FILESYSTEM_BYTES of random data with a superblock that states `size_bytes`."""
    image = bytearray(random.Random(kind).randbytes(FILESYSTEM_BYTES))
    if kind == "xfs":
        struct.pack_into(">4sIQQ", image, 0, b"XFSB", 4096, size_bytes // 4096, 0)
        struct.pack_into(">Q", image, 48, 5)  # Mark the log as internal.
    else:
        image[1024:2048] = bytes(1024)
        struct.pack_into("<I", image, 1024 + 4, size_bytes // 4096)
        struct.pack_into("<I", image, 1024 + 24, 2)  # Set a block size of 4096 bytes.
        struct.pack_into("<HH", image, 1024 + 56, 0xEF53, 1)
        # Flag 4 means that the journal needs recovery.
        struct.pack_into("<I", image, 1024 + 96, 0 if clean else 4)
    return bytes(image)


def layout_of(kind: str) -> Layout:
    """Return the layout of `converted_image`."""
    offset = 0 if kind == "xfs" else 1024
    return Layout(label_offset=offset, filesystem_end=FILESYSTEM_BYTES, header_bytes=HEADER_BYTES)


def first_leg(size_bytes: int = FILESYSTEM_BYTES) -> DiskLeg:
    """Return the md metadata that mdadm writes when a disk is converted into a mirror leg."""
    return DiskLeg(size_sectors=size_bytes // 512)


def converted_image(kind: str, header: bytes | None = None, filesystem: bytes | None = None) -> bytes:
    """Return the image of a converted disk, built without the product's conversion code."""
    filesystem = filesystem or filesystem_image(kind)
    return layout_of(kind).with_label(filesystem) + (header or first_leg().image()) + filesystem[:MIB]
