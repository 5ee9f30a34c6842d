"""A minimal netlink client for requests to the kernel and subscriptions to multicast groups.

Requests block until the kernel has processed them, so make them in a worker thread. Source:
include/uapi/linux/netlink.h and Documentation/userspace-api/netlink/intro.rst.
"""

import errno
import os
import socket
import struct
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass

ACKNOWLEDGE, DUMP, CREATE, EXCLUSIVE = 4, 0x300, 0x400, 0x200  # request flags (NLM_F_*)
_REQUEST, _INTERRUPTED = 1, 0x10
_ERROR, _DONE = 2, 3  # Message types. NLMSG_ERROR with errno 0 is an acknowledgement.
_SOL_NETLINK, _ADD_MEMBERSHIP = 270, 1
_NESTED, _TYPE_MASK = 0x8000, 0x3FFF
MESSAGE_BYTES = 65_536
_MAX_ATTEMPTS = (
    5  # A dump fails if its data changes meanwhile, which is common on hosts that run many containers.
)
_RESPONSE_TIMEOUT_S = 10.0  # The response is normally immediate. The timeout prevents a hang if it is lost.

_HEADER = struct.Struct("=IHHII")  # length, type, flags, sequence, port
_ATTRIBUTE = struct.Struct("=HH")  # length including this header, type
_ERRNO = struct.Struct("=i")
_U32, _U64 = struct.Struct("=I"), struct.Struct("=Q")


@dataclass(frozen=True)
class RawMessage:
    """An unparsed netlink message from the kernel.

    `port` is the port ID of the socket whose request caused the message, or 0 if no request did.
    """

    type: int
    content: bytes
    port: int


def request(protocol: int, kind: int, flags: int, body: bytes) -> list[RawMessage]:
    """Send a netlink request and return the response messages. Raise OSError with the kernel's errno on
    failure.
    """
    for _ in range(_MAX_ATTEMPTS - 1):
        try:
            return list(responses(protocol, kind, flags, body))
        except BlockingIOError:  # EAGAIN: the request had no effect, so it is safe to retry.
            continue
    return list(responses(protocol, kind, flags, body))


def responses(protocol: int, kind: int, flags: int, body: bytes) -> Iterator[RawMessage]:
    """Send a netlink request once, and yield its response messages as they arrive. Raise OSError on failure.

    The kernel produces a dump in parts, so a caller that stops early does not pay for the rest.
    """
    with open_socket(protocol) as sock:
        sock.settimeout(_RESPONSE_TIMEOUT_S)
        sock.send(_encode_request(kind, flags, body))
        while True:
            for response_flags, response in _messages(sock.recv(MESSAGE_BYTES)):
                if response_flags & _INTERRUPTED:  # NLM_F_DUMP_INTR: the dump is inconsistent.
                    raise OSError(
                        errno.EAGAIN,
                        "the kernel's netlink listing is inconsistent, because the "
                        "data changed while it was being read",
                    )
                if response.type not in {_ERROR, _DONE}:
                    yield response
                    continue
                (code,) = _ERRNO.unpack_from(response.content)
                if code:
                    raise OSError(-code, os.strerror(-code))
                return


def send_batch(protocol: int, kind: int, bodies: Collection[bytes], flags: int = 0) -> list[int]:
    """Send several requests that have no response in one system call, and return the errno of each failure.

    The length of each body must be a multiple of four bytes.
    """
    errors = list[int]()
    if bodies:
        with open_socket(protocol) as sock, suppress(BlockingIOError):
            sock.send(b"".join(_encode_request(kind, flags, body) for body in bodies))
            for _ in bodies:  # The kernel has already processed the requests and queued its error messages.
                (code,) = _ERRNO.unpack_from(sock.recv(MESSAGE_BYTES, socket.MSG_DONTWAIT), _HEADER.size)
                errors.append(-code)
    return errors


def send_transaction(sock: socket.socket, messages: Iterable[tuple[int, bytes]]) -> None:
    """Send the type and body of several messages in one system call. Raise OSError if one fails."""
    sock.send(b"".join(_encode_request(kind, 0, body) for kind, body in messages))
    code = 0
    with suppress(BlockingIOError):
        while True:  # The kernel has already queued its error messages, and no other response.
            code = _ERRNO.unpack_from(sock.recv(MESSAGE_BYTES, socket.MSG_DONTWAIT), _HEADER.size)[0] or code
    if code:
        raise OSError(-code, os.strerror(-code))


def _encode_request(kind: int, flags: int, body: bytes) -> bytes:
    return _HEADER.pack(_HEADER.size + len(body), kind, _REQUEST | flags, 1, 0) + body


def open_socket(protocol: int, groups: Iterable[int] = ()) -> socket.socket:
    """Open a netlink socket that is subscribed to the multicast `groups`. Parse its data with `messages`."""
    sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol)
    try:
        sock.bind((0, 0))
        for group in groups:
            sock.setsockopt(_SOL_NETLINK, _ADD_MEMBERSHIP, group)
    except OSError:
        sock.close()
        raise
    return sock


def messages(data: bytes) -> list[RawMessage]:
    """Parse the data from one `recv` into netlink messages, omitting NLMSG_ERROR and NLMSG_DONE."""
    return [raw for _, raw in _messages(data) if raw.type not in {_ERROR, _DONE}]


def attributes(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and payload of each netlink attribute in a message body or a nested attribute."""
    offset = 0
    while offset + _ATTRIBUTE.size <= len(data):
        length, kind = _ATTRIBUTE.unpack_from(data, offset)
        if not _ATTRIBUTE.size <= length <= len(data) - offset:
            raise OSError(
                errno.EBADMSG, f"invalid netlink attribute length {length} in a message of {len(data)} bytes"
            )
        yield kind & _TYPE_MASK, data[offset + _ATTRIBUTE.size : offset + length]
        offset += _aligned(length)


def attribute(kind: int, content: bytes) -> bytes:
    """Encode a netlink attribute, padded to a multiple of four bytes."""
    length = _ATTRIBUTE.size + len(content)
    return _ATTRIBUTE.pack(length, kind) + content + bytes(_aligned(length) - length)


def nested(kind: int, content: bytes) -> bytes:
    """Encode a nested netlink attribute whose payload, `content`, consists of encoded attributes."""
    return attribute(kind | _NESTED, content)


def u32(kind: int, number: int) -> bytes:
    """Encode a netlink attribute that holds an unsigned 32-bit integer."""
    return attribute(kind, _U32.pack(number))


def u64(kind: int, number: int) -> bytes:
    """Encode a netlink attribute that holds an unsigned 64-bit integer."""
    return attribute(kind, _U64.pack(number))


def as_u32(content: bytes) -> int:
    """Decode the payload of a netlink attribute as an unsigned 32-bit integer."""
    number: int = _U32.unpack(content)[0]
    return number


def text(content: bytes) -> str:
    """Decode the payload of a netlink attribute as a string, without the terminating NUL."""
    return content.rstrip(b"\0").decode(errors="replace")


def _messages(data: bytes) -> Iterator[tuple[int, RawMessage]]:
    """Yield the header flags and the message for each netlink message in the received data."""
    offset = 0
    while offset + _HEADER.size <= len(data):
        length, kind, flags, _, port = _HEADER.unpack_from(data, offset)
        if not _HEADER.size <= length <= len(data) - offset:
            raise OSError(
                errno.EBADMSG, f"invalid netlink message length {length} in {len(data)} received bytes"
            )
        yield flags, RawMessage(kind, data[offset + _HEADER.size : offset + length], port)
        offset += _aligned(length)


def _aligned(length: int) -> int:
    return (length + 3) & ~3
