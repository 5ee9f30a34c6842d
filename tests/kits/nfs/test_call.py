"""Tests of the NFS NULL procedure call against a scripted server."""

import asyncio
import struct

import pytest

from recovery_kits.nfs.call import null_call


async def call(answer: bytes) -> bytes:
    """Make a NULL call to a server that replies with the call's xid and then `answer`. Return the request
    bytes.
    """
    heard = b""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal heard
        heard = await reader.readexactly(44)
        if answer:
            writer.write(struct.pack(">I", 0x8000_0000 | 4 + len(answer)) + heard[4:8] + answer)
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server, asyncio.timeout(10):
        await null_call("127.0.0.1", server.sockets[0].getsockname()[1])
    return heard


def test_null_call_sends_valid_request_and_accepts_reply() -> None:
    heard = asyncio.run(call(struct.pack(">5I", 1, 0, 0, 0, 0)))
    assert struct.unpack(">11I", heard)[0] == 0x8000_0028
    assert struct.unpack(">11I", heard)[2:] == (0, 2, 100_003, 4, 0, 0, 0, 0, 0)


def test_null_call_rejects_error_reply() -> None:
    with pytest.raises(ValueError, match="an invalid reply"):
        asyncio.run(call(struct.pack(">5I", 1, 0, 0, 0, 1)))  # PROG_UNAVAIL
    with pytest.raises(ValueError, match="an invalid reply"):
        asyncio.run(call(struct.pack(">4I", 1, 1, 1, 1)))  # MSG_DENIED


def test_null_call_fails_when_server_closes_connection() -> None:
    with pytest.raises(OSError, match="closed the connection"):
        asyncio.run(call(b""))
