"""Holds the RPC replies that exceed one message, so that their callers can fetch them in parts.

The first reply is then only a reference.
"""

import asyncio
import secrets

from agent.comm.channel import MAX_FRAME_BYTES

MAX_WHOLE_BYTES = MAX_FRAME_BYTES - 1_024  # The rest is for the envelope.
PART_BYTES = 512 << 10
MAX_HELD_BYTES = 32 << 20  # The limit for all replies together.
_MARKER = b"\xffreply in parts:"  # No JSON, UTF-8 or zlib stream begins like this.


class LongReplies:
    """The long replies whose callers may still be waiting."""

    def __init__(self) -> None:
        self._bodies = dict[str, bytes]()

    def shorten(self, body: bytes, timeout_s: float) -> bytes | None:
        """Return a body that fits into one message, or None if there is no room to hold a long one."""
        if len(body) <= MAX_WHOLE_BYTES:
            return body
        if len(body) + sum(map(len, self._bodies.values())) > MAX_HELD_BYTES:
            return None
        key = secrets.token_hex(8)
        self._bodies[key] = body
        asyncio.get_running_loop().call_later(timeout_s, self._bodies.pop, key, None)
        return _MARKER + f"{key} {len(body)}".encode()

    async def read_part(self, request: tuple[str, int]) -> bytes:
        """Return the part of a reply at an offset, or nothing if the reply has expired or was completed."""
        key, offset = request
        body = self._bodies.get(key, b"")
        if offset + PART_BYTES >= len(body):
            self._bodies.pop(key, None)
        return body[offset : offset + PART_BYTES]


def parse_reference(body: bytes) -> tuple[str, int] | None:
    """Return the key and the size of the reply to which a body refers, or None. May raise ValueError."""
    if not body.startswith(_MARKER):
        return None
    key, size = body.removeprefix(_MARKER).decode().split()
    return key, min(int(size), MAX_HELD_BYTES)
