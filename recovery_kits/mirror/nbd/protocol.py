"""The messages and constants of the NBD protocol, which the client, the relay and the server share.

Source: https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md (fixed newstyle, NBD_OPT_GO,
simple replies).

The project adds one information type to NBD_OPT_GO, `INFO_REPLICA`. The client refuses a server that does
not report it. A server that reports it makes three guarantees:
- A write is durable when it is acknowledged, with or without the FUA flag.
- Overlapping requests take effect in the order in which they were sent.
- In async mode, a flush is a barrier: no later request starts until every earlier one has succeeded.
"""

import struct
from enum import IntFlag

MAGIC, OPTION_MAGIC = b"NBDMAGIC", b"IHAVEOPT"
OPTION_REPLY_MAGIC, REQUEST_MAGIC, REPLY_MAGIC = 0x3E889045565A9, 0x25609513, 0x67446698
FIXED_NEWSTYLE, NO_ZEROES = 1, 2  # handshake flags
OPTION_START_TLS, OPTION_GO = 5, 7
ACK, INFO, ERROR = 1, 3, 1 << 31  # types of option replies; every error has the bit ERROR
ERROR_UNSUPPORTED, ERROR_INVALID, ERROR_TLS_REQUIRED, ERROR_UNKNOWN = (ERROR + n for n in (1, 3, 5, 6))
INFO_EXPORT, INFO_DESCRIPTION, INFO_REPLICA = 0, 2, 0x4B47
READ, WRITE, DISCONNECT, FLUSH = range(4)  # commands
FUA = 1  # the command flag that asks for a durable write

GREETING = struct.Struct(">8s8sH")  # magic, magic, handshake flags
CLIENT_FLAGS = struct.Struct(">I")
OPTION = struct.Struct(">8sII")  # magic, option, length
OPTION_REPLY = struct.Struct(">QIII")  # magic, option, type, length
INFO_TYPE = struct.Struct(">H")
EXPORT = struct.Struct(">HQH")  # type, size in bytes, transmission flags
REPLICA = struct.Struct(">HI")  # type, logical sector size in bytes; later versions may append fields
REQUEST = struct.Struct(">IHHQQI")  # magic, flags, command, cookie, offset, length
REPLY = struct.Struct(">IIQ")  # magic, errno, cookie

MAX_NAME_BYTES = 4_096
MAX_REQUEST_BYTES = 32 << 20


class Flag(IntFlag):
    """The NBD transmission flags with which a server describes an export. Unknown bits are preserved."""

    HAS_FLAGS = 1 << 0
    READ_ONLY = 1 << 1
    FLUSH = 1 << 2  # NBD_CMD_FLUSH makes all previously acknowledged writes durable.
    FUA = 1 << 3  # A write can request that it is durable before it is acknowledged.
    TRIM = 1 << 5
    MULTI_CONNECTION = 1 << 8  # A flush on one connection applies to the writes of all connections.


class NbdError(Exception):
    """A failure of an NBD device, connection or server.

    The message has the form `SUBJECT: REASON`, such as `10.0.3.4:10809/dir1: no response within 5 s`. `errno`
    is the system's error number, or 0 if there is none.
    """

    def __init__(self, subject: str, reason: str, errno: int = 0) -> None:
        super().__init__(f"{subject}: {reason}")
        self.subject, self.reason, self.errno = subject, reason, errno
