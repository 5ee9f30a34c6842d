"""Access to the kernel's network devices and IP addresses through rtnetlink.

The requests block until the kernel responds, so call them in a worker thread.

Sources: rtnetlink(7); if_addr.h, if_link.h and rtnetlink.h in include/uapi/linux.
"""

import socket
import struct
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Interface, IPv6Address, IPv6Interface, ip_address
from pathlib import Path

from agent.system.processes import procfs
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
_ROUTE = 0  # The netlink protocol NETLINK_ROUTE.
_GET_LINK, _NEW_ADDRESS, _DELETE_ADDRESS, _GET_ADDRESS = 18, 20, 21, 22
_ADDRESS_GROUPS = (5, 9)  # The multicast groups for IPv4 and IPv6 address events.
_LINK_MAC, _LINK_NAME, _LINK_STATE = 1, 3, 16
_ADDRESS, _LOCAL, _FLAGS = 1, 2, 8  # The address attributes IFA_ADDRESS, IFA_LOCAL and IFA_FLAGS.
_NO_DETECTION, _DUPLICATE, _TENTATIVE = 0x02, 0x08, 0x40
# IFF_UP, and the operational states "unknown" and "up". Loopback and some tunnels always report "unknown".
_UP, _STATES_UP = 1, {0, 6}

_LINK_HEADER = struct.Struct("=BxHiII")  # struct ifinfomsg: family, type, index, flags, change mask.
_ADDRESS_HEADER = struct.Struct("=BBBBI")  # struct ifaddrmsg: family, prefix length, flags, scope, index.


@dataclass(frozen=True)
class LinkState:
    """The index, MAC address and operational state of a network device."""

    index: int
    mac: str
    up: bool


@dataclass(frozen=True)
class AddressAssignment:
    """One assignment of an IP address to a local network device."""

    device: str
    prefix_length: int
    usable: bool = True  # False while an IPv6 address is tentative or has been detected as a duplicate.
    duplicate: bool = False

    def __str__(self) -> str:
        """Format the assignment for messages, for example `/24 on eth0`."""
        return f"/{self.prefix_length} on {self.device}"


@dataclass(frozen=True)
class AddressView:
    """A snapshot of all local network devices, by name, and of the assignments of one IP address."""

    links: dict[str, LinkState]
    holders: list[AddressAssignment]


class Links:
    """An rtnetlink client for this process's network namespace. Every method raises OSError on failure."""

    def view(self, address: Address, device: str) -> AddressView:
        """Return all network devices and the assignments of `address`.

        `device` is also queried individually, because its state in a dump can be up to a second old.
        """
        links = _list_links()
        if (known := links.get(device)) is not None:
            (reply,) = request(_ROUTE, _GET_LINK, ACKNOWLEDGE, _LINK_HEADER.pack(0, 0, known.index, 0, 0))
            links[device] = _parse_link(reply.content)[1]
        names = {link.index: name for name, link in links.items()}
        addresses = _list_addresses(_family(address))
        return AddressView(
            links,
            [
                AddressAssignment(
                    names[index], length, not flags & (_TENTATIVE | _DUPLICATE), bool(flags & _DUPLICATE)
                )
                for index, length, flags, packed in addresses
                if packed == address.packed and index in names
            ],
        )

    def addresses_of(self, device: str, mac: str) -> list[Address]:
        """Return the IP addresses of `device`, or none if it is missing or has another MAC address."""
        link = _list_links().get(device)
        if link is None or link.mac != mac:
            return []
        assigned = _list_addresses(socket.AF_INET) + _list_addresses(socket.AF_INET6)
        return [ip_address(packed) for index, _, _, packed in assigned if index == link.index]

    def add(self, address: IPv4Interface | IPv6Interface, device: str) -> None:
        """Add the address to `device` without duplicate address detection, so it is usable at once."""
        self._change(_NEW_ADDRESS, CREATE | EXCLUSIVE, address, device)

    def delete(self, address: IPv4Interface | IPv6Interface, device: str) -> None:
        """Delete the address with exactly this prefix length from `device`."""
        self._change(_DELETE_ADDRESS, 0, address, device)

    def promote_secondaries(self, device: str) -> None:
        """Enable the `promote_secondaries` sysctl on `device`.

        Without it, deleting the primary IPv4 address of a subnet also deletes the device's other addresses in
        that subnet.
        """
        Path(f"/proc/sys/net/ipv4/conf/{device}/promote_secondaries").write_text("1")

    def listen(self) -> socket.socket:
        """Open a non-blocking socket that receives an event for every added or deleted IP address.

        Pass the received data to `find_remover`.
        """
        sock = open_socket(_ROUTE, _ADDRESS_GROUPS)
        sock.setblocking(False)
        return sock

    def _change(self, kind: int, flags: int, address: IPv4Interface | IPv6Interface, device: str) -> None:
        index, length = socket.if_nametoindex(device), address.network.prefixlen
        body = _ADDRESS_HEADER.pack(
            _family(address.ip), length, _NO_DETECTION if address.version == 6 else 0, 0, index
        )
        payload = b"".join(attribute(key, address.ip.packed) for key in (_LOCAL, _ADDRESS))
        request(_ROUTE, kind, ACKNOWLEDGE | flags, body + payload)


def find_remover(data: bytes, address: Address) -> str | None:
    """Return the process that deleted `address` according to the netlink events in `data`.

    Return None if the events contain no deletion of that address.
    """
    for message in messages(data):
        if message.type == _DELETE_ADDRESS and _parse_address(message.content)[3] == address.packed:
            return _describe_sender(message.port)
    return None


def _describe_sender(port: int) -> str:
    """Describe the process that owns a netlink port ID, for use in messages.

    The port ID of a process's first netlink socket equals its PID. The owner of any other socket is unknown.
    systemd removes no address itself, but it creates the socket that systemd-networkd uses.
    """
    try:
        name = procfs.read_name(port)
    except OSError:
        return "an unknown process"
    return "systemd-networkd" if (port, name) == (1, "systemd") else f"{name} (process {port})"


def _list_links() -> dict[str, LinkState]:
    listed = request(_ROUTE, _GET_LINK, DUMP, _LINK_HEADER.pack(0, 0, 0, 0, 0))
    return dict(_parse_link(message.content) for message in listed)


def _list_addresses(family: int) -> list[tuple[int, int, int, bytes]]:
    listed = request(_ROUTE, _GET_ADDRESS, DUMP, _ADDRESS_HEADER.pack(family, 0, 0, 0, 0))
    return [_parse_address(message.content) for message in listed]


def _parse_link(content: bytes) -> tuple[str, LinkState]:
    _, _, index, flags, _ = _LINK_HEADER.unpack_from(content)
    values = dict(attributes(content[_LINK_HEADER.size :]))
    up = bool(flags & _UP) and values.get(_LINK_STATE, b"\0")[0] in _STATES_UP
    return text(values[_LINK_NAME]), LinkState(index, values.get(_LINK_MAC, b"").hex(":"), up)


def _parse_address(content: bytes) -> tuple[int, int, int, bytes]:
    """Parse an rtnetlink address message into its device index, prefix length, flags and packed address."""
    _, length, flags, _, index = _ADDRESS_HEADER.unpack_from(content)
    values = dict(attributes(content[_ADDRESS_HEADER.size :]))
    flags = as_u32(values[_FLAGS]) if _FLAGS in values else flags
    # An IPv6 address has the IFA_LOCAL attribute only if it has a point-to-point peer.
    return index, length, flags, values.get(_LOCAL) or values.get(_ADDRESS, b"")


def _family(address: Address) -> int:
    return socket.AF_INET if address.version == 4 else socket.AF_INET6
