"""The Internet checksum (RFC 1071), for packets that are built in user space."""

from __future__ import annotations

import struct


def internet_checksum(data: bytes) -> int:
    """Compute the Internet checksum of `data`, which must have an even length."""
    total: int = sum(struct.unpack(f"!{len(data) // 2}H", data))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return ~total & 0xFFFF
