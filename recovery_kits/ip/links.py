"""The kernel's network devices and their addresses, by rtnetlink.

Everything here blocks until the kernel has done what was asked: call it in a thread.
Source: rtnetlink(7); include/uapi/linux/if_addr.h, if_link.h, rtnetlink.h.
"""

from __future__ import annotations

import socket
import struct
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Interface, IPv6Address, IPv6Interface
from pathlib import Path

from recovery_kits.linux.netlink import (
    ACKNOWLEDGE,
    CREATE,
    DUMP,
    EXCLUSIVE,
    as_u32,
    attribute,
    attributes,
    messages,
    open_socket,
    request,
    text,
)

Address = IPv4Address | IPv6Address
_ROUTE = 0  # the netlink protocol
_GET_LINK, _NEW_ADDRESS, _DELETE_ADDRESS, _GET_ADDRESS = 18, 20, 21, 22
_ADDRESS_GROUPS = (5, 9)  # events of IPv4's and IPv6's addresses
_LINK_MAC, _LINK_NAME, _LINK_STATE = 1, 3, 16
_ADDRESS, _LOCAL, _FLAGS = 1, 2, 8  # of an address's attributes
_NO_DETECTION, _DUPLICATE, _TENTATIVE = 0x02, 0x08, 0x40
_UP, _STATES_UP = 1, {0, 6}  # unknown (loopback, some tunnels have no state of their own) and up

_LINK = struct.Struct("=BxHiII")  # family, type, index, flags, change
_HELD = struct.Struct("=BBBBI")  # family, prefix length, flags, scope, index


@dataclass(frozen=True)
class LinkState:
    """A network device."""

    index: int
    mac: str
    up: bool


@dataclass(frozen=True)
class AddressPlace:
    """One place where the address is on this node."""

    device: str
    prefix_length: int
    usable: bool = True  # False while an IPv6 address is tentative or a duplicate
    duplicate: bool = False

    def __str__(self) -> str:
        """`/24 on eth0`."""
        return f"/{self.prefix_length} on {self.device}"


@dataclass(frozen=True)
class AddressView:
    """All links of this node, and where the address is."""

    links: dict[str, LinkState]
    holders: list[AddressPlace]


class Links:
    """The devices of this process's network namespace; each method raises OSError."""

    def view(self, address: Address, device: str) -> AddressView:
        """What there is now, of this device to the moment: a list may have its state of a second ago."""
        links = dict(
            _link(each.content) for each in request(_ROUTE, _GET_LINK, DUMP, _LINK.pack(0, 0, 0, 0, 0))
        )
        if (known := links.get(device)) is not None:
            (now,) = request(_ROUTE, _GET_LINK, ACKNOWLEDGE, _LINK.pack(0, 0, known.index, 0, 0))
            links[device] = _link(now.content)[1]
        names = {link.index: name for name, link in links.items()}
        listed = request(_ROUTE, _GET_ADDRESS, DUMP, _HELD.pack(_family(address), 0, 0, 0, 0))
        held = [_held(each.content) for each in listed]
        return AddressView(
            links,
            [
                AddressPlace(
                    names[index], length, not flags & (_TENTATIVE | _DUPLICATE), bool(flags & _DUPLICATE)
                )
                for index, length, flags, there in held
                if there == address.packed and index in names
            ],
        )

    def add(self, address: IPv4Interface | IPv6Interface, device: str) -> None:
        """Usable at once: without a search for duplicates."""
        self._change(_NEW_ADDRESS, CREATE | EXCLUSIVE, address, device)

    def delete(self, address: IPv4Interface | IPv6Interface, device: str) -> None:
        """Of just this prefix length."""
        self._change(_DELETE_ADDRESS, 0, address, device)

    def keep_others(self, device: str) -> None:
        """Else the kernel drops all addresses of a network with the first one that the device got of it."""
        Path(f"/proc/sys/net/ipv4/conf/{device}/promote_secondaries").write_text("1")

    def listen(self) -> socket.socket:
        """A non-blocking socket that hears of every address that comes or goes; see `taken`."""
        sock = open_socket(_ROUTE, _ADDRESS_GROUPS)
        sock.setblocking(False)
        return sock

    def _change(self, kind: int, flags: int, address: IPv4Interface | IPv6Interface, device: str) -> None:
        index, length = socket.if_nametoindex(device), address.network.prefixlen
        body = _HELD.pack(_family(address.ip), length, _NO_DETECTION if address.version == 6 else 0, 0, index)
        both = b"".join(attribute(each, address.ip.packed) for each in (_LOCAL, _ADDRESS))
        request(_ROUTE, kind, ACKNOWLEDGE | flags, body + both)


def taken(data: bytes, address: Address) -> str | None:
    """Who took the address away, of what a `listen`ing socket got; None: nobody did."""
    for each in messages(data):
        if each.type == _DELETE_ADDRESS and _held(each.content)[3] == address.packed:
            return _who(each.port)
    return None


def _who(port: int) -> str:
    """A program's first netlink socket has its process's number; of others nobody can tell."""
    try:
        return f"{Path(f'/proc/{port}/comm').read_text().strip()} (process {port})"
    except OSError:
        return "somebody"


def _link(content: bytes) -> tuple[str, LinkState]:
    _, _, index, flags, _ = _LINK.unpack_from(content)
    told = dict(attributes(content[_LINK.size :]))
    up = bool(flags & _UP) and told.get(_LINK_STATE, b"\0")[0] in _STATES_UP
    return text(told[_LINK_NAME]), LinkState(index, told.get(_LINK_MAC, b"").hex(":"), up)


def _held(content: bytes) -> tuple[int, int, int, bytes]:
    """An address's device, prefix length, flags, and the address itself."""
    _, length, flags, _, index = _HELD.unpack_from(content)
    told = dict(attributes(content[_HELD.size :]))
    flags = as_u32(told[_FLAGS]) if _FLAGS in told else flags
    return (
        index,
        length,
        flags,
        told.get(_LOCAL) or told.get(_ADDRESS, b""),
    )  # IPv6 has no _LOCAL but with a peer


def _family(address: Address) -> int:
    return socket.AF_INET if address.version == 4 else socket.AF_INET6
