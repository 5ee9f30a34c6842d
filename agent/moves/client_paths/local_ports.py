"""Recognizes a port that serves only other resources on its node, such as a database on localhost."""

import asyncio
from collections.abc import Iterable
from ipaddress import IPv6Address, ip_address

from agent.core.ids import Tag
from agent.core.model import Hierarchy
from recovery_kits import registry
from recovery_kits.linux.sockets import TcpListener, tcp_listeners


def serves_another_resource(spec: Hierarchy, tag: Tag) -> bool:
    """Return whether an application depends on a resource. An address only leads clients to it."""
    kits = registry.kits()
    return any(
        tag in resource.depends_on and not resource.is_address and kits[resource.kit].is_application
        for resource in spec.resources
    )


async def listens_only_on_loopback(port: int) -> bool:
    """Return whether a port has listeners, all of them on loopback. Return False if that is unknown."""
    try:
        return is_loopback_only(await asyncio.to_thread(tcp_listeners), port)
    except OSError:
        return False


def is_loopback_only(listeners: Iterable[TcpListener], port: int) -> bool:
    """Return whether some of `listeners` have `port`, and all of those are bound to loopback."""
    addresses = [ip_address(listener.address) for listener in listeners if listener.port == port]
    # A Java server binds 127.0.0.1 as an IPv4-mapped address.
    unmapped = [
        (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address
        for address in addresses
    ]
    return bool(unmapped) and all(address.is_loopback for address in unmapped)
