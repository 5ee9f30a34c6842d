"""Lists the TCP and UDP sockets on which this network namespace waits for clients on other hosts."""

from ipaddress import IPv6Address, ip_address
from pathlib import Path

from agent.system.address_coverage import Listener
from agent.system.processes import procfs
from recovery_kits.linux.sockets import bound_sockets

_BROADCAST = ip_address("255.255.255.255")


def list_listeners() -> dict[str, Listener]:
    """Return the listeners by their inodes, without those on loopback. This blocks, and may raise OSError."""
    low, high = map(int, Path(procfs.ROOT, "sys/net/ipv4/ip_local_port_range").read_text().split())
    listeners = dict[str, Listener]()
    for protocol in ("TCP", "UDP"):
        for bound in bound_sockets(protocol):
            address = ip_address(bound.address)
            if isinstance(address, IPv6Address):  # A Java server binds IPv4-mapped addresses.
                address = address.ipv4_mapped or address
            # A resolver or a metrics client may send from a socket that it never connects.
            is_client = protocol == "UDP" and low <= bound.port <= high
            is_local = address.is_loopback or address.is_link_local
            if not (is_client or is_local or address.is_multicast or address == _BROADCAST):
                listeners[bound.inode] = Listener(
                    protocol=protocol,
                    address=str(address),
                    port=bound.port,
                    is_dual_stack=address.version == 6 and address.is_unspecified and not bound.is_ipv6_only,
                )
    return listeners


def list_loopback_ports() -> set[tuple[str, int]]:
    """Return the protocol and the port of each socket on loopback. This blocks, and may raise OSError."""
    return {
        (protocol, bound.port)
        for protocol in ("TCP", "UDP")
        for bound in bound_sockets(protocol)
        if ip_address(bound.address).is_loopback
    }
