"""The kernel's netlink: one request and its answers, and groups of events.

Everything here blocks until the kernel has done what was asked: call it in a thread.
Source: include/uapi/linux/netlink.h; Documentation/userspace-api/netlink/intro.rst.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

ACKNOWLEDGE, DUMP, CREATE, EXCLUSIVE = 4, 0x300, 0x400, 0x200  # flags of requests
_REQUEST, _INTERRUPTED = 1, 0x10
_ERROR, _DONE = 2, 3  # message types; the first is also the acknowledgement, with errno 0
_SOL_NETLINK, _ADD_MEMBERSHIP = 270, 1
_NESTED, _KIND = 0x8000, 0x3FFF
MESSAGE_BYTES = 65_536
_TRIES = 5  # to list what changes meanwhile, as on hosts that start and end containers all the time
_ANSWER_S = 10.0  # the answer is there when the request has been taken; a lost one must not hang

_HEADER = struct.Struct("=IHHII")  # length, type, flags, sequence, port
_ATTRIBUTE = struct.Struct("=HH")  # length with this header, kind
_ERRNO = struct.Struct("=i")
_U32, _U64 = struct.Struct("=I"), struct.Struct("=Q")


@dataclass(frozen=True)
class Raw:
    """A message as the kernel sent it; `port`: of the socket that asked for what it tells, 0: none did."""

    type: int
    content: bytes
    port: int


def request(protocol: int, kind: int, flags: int, body: bytes) -> list[Raw]:
    """Have the kernel do something; its answers. Raises OSError with the kernel's errno."""
    for _ in range(_TRIES - 1):
        try:
            return _request(protocol, kind, flags, body)
        except BlockingIOError:  # EAGAIN: nothing was done
            continue
    return _request(protocol, kind, flags, body)


def _request(protocol: int, kind: int, flags: int, body: bytes) -> list[Raw]:
    with open_socket(protocol) as sock:
        sock.settimeout(_ANSWER_S)
        sock.send(_HEADER.pack(_HEADER.size + len(body), kind, _REQUEST | flags, 1, 0) + body)
        answers = list[Raw]()
        while True:
            for flags_there, each in _messages(sock.recv(MESSAGE_BYTES)):
                if flags_there & _INTERRUPTED:  # things changed while they were listed
                    raise OSError(errno.EAGAIN, "the kernel's list was changed meanwhile")
                if each.type not in {_ERROR, _DONE}:
                    answers.append(each)
                    continue
                (code,) = _ERRNO.unpack_from(each.content)
                if code:
                    raise OSError(-code, os.strerror(-code))
                return answers


def open_socket(protocol: int, groups: Iterable[int] = ()) -> socket.socket:
    """A socket that gets these groups' events from now on; `messages` takes them apart."""
    sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol)
    try:
        sock.bind((0, 0))
        for group in groups:
            sock.setsockopt(_SOL_NETLINK, _ADD_MEMBERSHIP, group)
    except OSError:
        sock.close()
        raise
    return sock


def messages(data: bytes) -> list[Raw]:
    """What one `recv` brought, without errors and ends."""
    return [each for _, each in _messages(data) if each.type not in {_ERROR, _DONE}]


def attributes(data: bytes) -> Iterator[tuple[int, bytes]]:
    """The attributes in a message or in a nested one: their kinds and contents."""
    offset = 0
    while offset + _ATTRIBUTE.size <= len(data):
        length, kind = _ATTRIBUTE.unpack_from(data, offset)
        if not _ATTRIBUTE.size <= length <= len(data) - offset:
            raise OSError(errno.EBADMSG, f"an attribute of {length} bytes in a message of {len(data)}")
        yield kind & _KIND, data[offset + _ATTRIBUTE.size : offset + length]
        offset += _aligned(length)


def attribute(kind: int, content: bytes) -> bytes:
    """One attribute, padded."""
    length = _ATTRIBUTE.size + len(content)
    return _ATTRIBUTE.pack(length, kind) + content + bytes(_aligned(length) - length)


def nested(kind: int, content: bytes) -> bytes:
    """An attribute that holds others."""
    return attribute(kind | _NESTED, content)


def u32(kind: int, number: int) -> bytes:
    """An attribute with 32 bits."""
    return attribute(kind, _U32.pack(number))


def u64(kind: int, number: int) -> bytes:
    """An attribute with 64 bits."""
    return attribute(kind, _U64.pack(number))


def as_u32(content: bytes) -> int:
    """The number in an attribute with 32 bits."""
    number: int = _U32.unpack(content)[0]
    return number


def text(content: bytes) -> str:
    """The text in an attribute, without the zero at its end."""
    return content.rstrip(b"\0").decode()


def _messages(data: bytes) -> Iterator[tuple[int, Raw]]:
    """The flags and the messages in what was received."""
    offset = 0
    while offset + _HEADER.size <= len(data):
        length, kind, flags, _, port = _HEADER.unpack_from(data, offset)
        if not _HEADER.size <= length <= len(data) - offset:
            raise OSError(errno.EBADMSG, f"a message of {length} bytes in {len(data)} received ones")
        yield flags, Raw(kind, data[offset + _HEADER.size : offset + length], port)
        offset += _aligned(length)


def _aligned(length: int) -> int:
    return (length + 3) & ~3
