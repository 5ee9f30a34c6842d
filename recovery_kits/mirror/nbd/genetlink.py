"""A minimal generic netlink client for the kernel's NBD driver: commands, replies and multicast events.

A command blocks until the kernel has executed it, so send commands from a worker thread.

Source: include/uapi/linux/genetlink.h; Documentation/userspace-api/netlink/intro.rst.
"""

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
    "attribute",
    "attributes",
    "get_family",
    "nested",
    "parse_events",
    "parse_message",
    "send_command",
    "subscribe",
    "text",
    "u32",
    "u64",
]

_GENERIC = 16  # The netlink protocol number, NETLINK_GENERIC.
_CONTROL_FAMILY, _GET_FAMILY = 16, 3
_FAMILY_ID, _FAMILY_NAME, _FAMILY_GROUPS = 1, 2, 7
_GROUP_NAME, _GROUP_ID = 1, 2

_HEADER = struct.Struct("=BBH")  # command, version, reserved
_U16 = struct.Struct("=H")


@dataclass(frozen=True)
class Family:
    """A generic netlink family: its id, and the ids of its multicast groups by name."""

    number: int
    groups: dict[str, int]


@dataclass(frozen=True)
class Message:
    """A generic netlink reply or event: its command, and its attributes by type."""

    command: int
    attributes: dict[int, bytes]


def get_family(name: str) -> Family:
    """Look up a generic netlink family by name.

    Raises FileNotFoundError if the kernel does not have the family, because its module is not loaded.
    """
    payload = attribute(_FAMILY_NAME, name.encode() + b"\0")
    (reply,) = send_command(Family(_CONTROL_FAMILY, {}), _GET_FAMILY, payload)
    groups = [dict(attributes(group)) for _, group in attributes(reply.attributes.get(_FAMILY_GROUPS, b""))]
    (number,) = _U16.unpack(reply.attributes[_FAMILY_ID])
    return Family(number, {text(group[_GROUP_NAME]): as_u32(group[_GROUP_ID]) for group in groups})


def send_command(family: Family, command: int, payload: bytes) -> list[Message]:
    """Send a generic netlink command and return the replies. Raises OSError with the kernel's errno."""
    replies = request(_GENERIC, family.number, ACKNOWLEDGE, _HEADER.pack(command, 1, 0) + payload)
    return [parse_message(reply.content) for reply in replies]


def subscribe(family: Family, group: str) -> socket.socket:
    """Return a non-blocking socket that is subscribed to a multicast group.

    Use `parse_events` to decode its data.
    """
    if group not in family.groups:
        raise OSError(errno.ENOENT, f"the kernel has no netlink multicast group {group}")
    sock = open_socket(_GENERIC, [family.groups[group]])
    sock.setblocking(False)
    return sock


def parse_events(data: bytes) -> list[Message]:
    """Parse the events that one `recv` on a subscribed netlink socket returned."""
    return [parse_message(event.content) for event in messages(data)]


def parse_message(content: bytes) -> Message:
    """Parse a generic netlink message. If an attribute type occurs several times, the last value wins."""
    command, _, _ = _HEADER.unpack_from(content)
    return Message(command, dict(attributes(content[_HEADER.size :])))
