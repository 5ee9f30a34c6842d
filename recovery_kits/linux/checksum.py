"""The Internet checksum (RFC 1071), for packets that are built in user space."""


def internet_checksum(data: bytes) -> int:
    """Compute the Internet checksum of `data`, which must have an even length."""
    # The one's complement sum of the 16-bit words equals the whole number modulo 0xFFFF.
    number = int.from_bytes(data, "big")
    return -number % 0xFFFF if number else 0xFFFF
