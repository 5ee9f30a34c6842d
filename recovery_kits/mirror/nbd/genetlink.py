"""Generic netlink, as much of it as nbd needs: one request, its answers, and groups of events.

Everything here blocks until the kernel has done what was asked: call it in a thread.
Source: include/uapi/linux/genetlink.h; Documentation/userspace-api/netlink/intro.rst.
"""

from __future__ import annotations

import errno
import socket
import struct
from dataclasses import dataclass

from recovery_kits.linux.netlink import (
    ACKNOWLEDGE,
    as_u32,
    attribute,
    attributes,
    messages,
    nested,
    open_socket,
    request,
    text,
    u32,
    u64,
)

__all__ = [
    "Family",
    "Message",
    "as_u32",
    "ask",
    "attribute",
    "attributes",
    "events",
    "family",
    "listener",
    "message",
    "nested",
    "text",
    "u32",
    "u64",
]

_GENERIC = 16  # the netlink protocol
_CONTROL_FAMILY, _GET_FAMILY = 16, 3
_FAMILY_ID, _FAMILY_NAME, _FAMILY_GROUPS = 1, 2, 7
_GROUP_NAME, _GROUP_ID = 1, 2

_HEADER = struct.Struct("=BBH")  # command, version, reserved
_U16 = struct.Struct("=H")


@dataclass(frozen=True)
class Family:
    """A family of commands, and its groups of events by name."""

    number: int
    groups: dict[str, int]


@dataclass(frozen=True)
class Message:
    """An answer or an event: its command and its attributes by kind."""

    command: int
    attributes: dict[int, bytes]


def family(name: str) -> Family:
    """Look a family up; raises FileNotFoundError when the kernel hasn't it (its module isn't loaded)."""
    asked = attribute(_FAMILY_NAME, name.encode() + b"\0")
    (found,) = ask(Family(_CONTROL_FAMILY, {}), _GET_FAMILY, asked)
    groups = [dict(attributes(each)) for _, each in attributes(found.attributes.get(_FAMILY_GROUPS, b""))]
    (number,) = _U16.unpack(found.attributes[_FAMILY_ID])
    return Family(number, {text(each[_GROUP_NAME]): as_u32(each[_GROUP_ID]) for each in groups})


def ask(of: Family, command: int, payload: bytes) -> list[Message]:
    """Have the kernel do a command; its answers. Raises OSError with the kernel's errno."""
    answers = request(_GENERIC, of.number, ACKNOWLEDGE, _HEADER.pack(command, 1, 0) + payload)
    return [message(each.content) for each in answers]


def listener(of: Family, group: str) -> socket.socket:
    """A non-blocking socket that gets a group's events from now on; `events` takes them apart."""
    if group not in of.groups:
        raise OSError(errno.ENOENT, f"the kernel has no group of events {group}")
    sock = open_socket(_GENERIC, [of.groups[group]])
    sock.setblocking(False)
    return sock


def events(data: bytes) -> list[Message]:
    """What one `recv` of a listener brought."""
    return [message(each.content) for each in messages(data)]


def message(content: bytes) -> Message:
    """Take a message apart; of attributes of one kind the last one counts."""
    command, _, _ = _HEADER.unpack_from(content)
    return Message(command, dict(attributes(content[_HEADER.size :])))
