"""A liveness probe for an NFS server: the NFSv4 NULL procedure over TCP, which has no side effects.

Source: RFC 5531 (RPC: sections 9 and 11), RFC 8881 (program 100003, version 4, procedure 0).
"""

import asyncio
import secrets
import struct

PORT = 2049
_LAST_FRAGMENT = 0x8000_0000  # The record marker bit for the last fragment of a record.
_CALL, _REPLY = 0, 1
_RPC_VERSION, _NFS, _VERSION, _NULL = 2, 100_003, 4, 0
_NO_AUTHENTICATION = (0, 0)  # The flavor and length of the credential and of the verifier.
_ACCEPTED, _SUCCESS = 0, 0
_MAX_REPLY_BYTES = 256  # A valid reply has 24 bytes.


async def null_call(host: str, port: int = PORT) -> None:
    """Call the NFS NULL procedure and wait for the reply, without a timeout.

    Raises OSError if the server refuses or closes the connection, and ValueError if the reply is invalid.
    """
    xid = secrets.randbits(32)
    fields = (xid, _CALL, _RPC_VERSION, _NFS, _VERSION, _NULL, *_NO_AUTHENTICATION, *_NO_AUTHENTICATION)
    call = struct.pack(">10I", *fields)
    reader, writer = await asyncio.open_connection(host, port)
    try:
        writer.write(struct.pack(">I", _LAST_FRAGMENT | len(call)) + call)
        (marker,) = struct.unpack(">I", await reader.readexactly(4))
        reply = await reader.readexactly(min(marker & ~_LAST_FRAGMENT, _MAX_REPLY_BYTES))
    except asyncio.IncompleteReadError as error:
        raise ConnectionResetError("the NFS server closed the connection") from error
    finally:
        writer.close()
    if reply != struct.pack(">6I", xid, _REPLY, _ACCEPTED, *_NO_AUTHENTICATION, _SUCCESS):
        raise ValueError(f"the NFS server sent an invalid reply: {reply.hex()}")
