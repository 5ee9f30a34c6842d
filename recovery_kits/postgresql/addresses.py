"""Checks that PostgreSQL listens on each of its `listen_addresses`.

PostgreSQL binds its addresses only at startup, and merely logs a warning for one that it cannot bind.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Collection
from ipaddress import IPv4Address, ip_address

from recovery_kits.contract import Check
from recovery_kits.databases.listeners import Address
from recovery_kits.linux.sockets import port_holders

_REMEDY = "Set listen_addresses = '*', or make the database depend on the resource that adds the address."


def check_addresses(setting: str, port: int, bound: Collection[Address], nodes: Collection[str]) -> Check:
    """Compare the value of `listen_addresses` with the addresses that the server has `bound`.

    A missing address is FAILED if this host has it, because a restart or a move binds it. Otherwise it is
    UNKNOWN, unless it is one of the addresses of the cluster's `nodes`, which may share one configuration.
    Blocks while a host name is resolved, and may raise OSError.
    """
    result = Check.ok()
    for name in filter(None, (entry.strip().strip('"') for entry in setting.split(","))):
        addresses = _resolve(name)
        if any(_is_covered(address, bound) for address in addresses):
            continue
        problem = f"PostgreSQL does not listen on port {port} of {name}, which is in listen_addresses"
        if local := next(filter(_is_local, addresses), None):
            return Check.failed(f"{problem}: {_explain(local, port)}")
        if not addresses:
            result = Check.unknown(f"{problem}: the name cannot be resolved. Correct the setting.")
        elif not any(_is_dispensable(address, nodes) for address in addresses):
            result = Check.unknown(f"{problem}: this node does not have that address. {_REMEDY}")
    return result


def _resolve(name: str) -> list[Address]:
    """Return the IPv4 addresses of an entry, or its IPv6 addresses if it has none.

    The IPv6 addresses of `*` and `localhost` are optional, because many hosts disable IPv6.
    """
    if name == "*":
        return [IPv4Address(0)]
    try:
        found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except (socket.gaierror, UnicodeError):
        return []
    addresses = [ip_address(str(entry[4][0]).partition("%")[0]) for entry in found]
    return [address for address in addresses if address.version == 4] or addresses


def _is_covered(address: Address, bound: Collection[Address]) -> bool:
    """Return whether a socket accepts connections to `address`. PostgreSQL's IPv6 sockets exclude IPv4."""
    return address in bound or any(own.is_unspecified and own.version == address.version for own in bound)


def _is_local(address: Address) -> bool:
    try:
        with socket.socket(socket.AF_INET if address.version == 4 else socket.AF_INET6) as probe:
            probe.bind((str(address), 0))
    except OSError as error:
        if error.errno not in {errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.EINVAL}:
            raise
        return False
    return True


def _is_dispensable(address: Address, nodes: Collection[str]) -> bool:
    """Return whether an address that this host lacks belongs to another node, or to a disabled IPv6 stack."""
    return address.is_loopback or address.is_unspecified or str(address) in nodes


def _explain(address: Address, port: int) -> str:
    if holders := port_holders(str(address), port):
        return f"the port is in use by {holders[0]}"
    return f"the address or the port was not available when the server started. {_REMEDY}"
