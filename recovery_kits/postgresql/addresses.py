"""Checks that PostgreSQL listens on each of its `listen_addresses`.

PostgreSQL binds its addresses only at startup, and merely logs a warning for one that it cannot bind.
"""

import errno
import socket
from collections.abc import Collection
from ipaddress import IPv4Address, ip_address

from agent.system.addresses import require_local
from recovery_kits.contract import Check
from recovery_kits.databases.listeners import Address
from recovery_kits.linux.sockets import conflicting_listeners

_REMEDY = "Set listen_addresses = '*', or make the database depend on the resource that adds the address."
_NOT_HERE = f"this node does not have that address. {_REMEDY}"
_NOT_RESOLVED = "the name cannot be resolved. Correct the setting."
_ABSENT = frozenset({errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.EINVAL})  # The host lacks the address.
_MAX_STARTS = 2  # After this many consecutive starts without an available address, a restart is not a cure.


class AddressChecker:
    """Compares `listen_addresses` with a server's sockets, and remembers what restarts have not cured."""

    def __init__(self) -> None:
        self._is_after_start = False
        self._missed_starts = dict[Address, int]()  # The consecutive starts that did not bind each address.

    def note_start(self) -> None:
        """Record that the next check is the first one of a newly started server."""
        self._is_after_start = True

    def check(self, setting: str, port: int, bound: Collection[Address], nodes: Collection[str]) -> Check:
        """Compare the value of `listen_addresses` with the addresses that the server has `bound`.

        A missing address is FAILED only if a restart or a move may bind it. Otherwise it is UNKNOWN, unless
        it is one of the addresses of the cluster's `nodes`, which may share one configuration. Blocks while a
        host name is resolved, and may raise OSError.
        """
        is_after_start, self._is_after_start = self._is_after_start, False
        missed_before = self._missed_starts
        if is_after_start:
            self._missed_starts = {}
        result = Check.ok()
        for name in filter(None, (entry.strip().strip('"') for entry in setting.split(","))):
            addresses = _resolve(name)
            if any(_is_covered(address, bound) for address in addresses):
                continue
            problem = f"PostgreSQL does not listen on port {port} of {name}, which is in listen_addresses"
            local = next((address for address in addresses if _bind_error(address, 0) not in _ABSENT), None)
            if local is None:
                if not any(_is_dispensable(address, nodes) for address in addresses):
                    result = Check.unknown(f"{problem}: {_NOT_HERE if addresses else _NOT_RESOLVED}")
            elif local.is_unspecified and (
                own := [other for other in bound if other.version == local.version]
            ):
                remedy = f"Remove the entries before {name} from the setting."
                result = Check.unknown(f"{problem}: its own socket on {own[0]} blocks the wildcard. {remedy}")
            elif _bind_error(local, port) == errno.EADDRINUSE:
                holder = next(iter(conflicting_listeners(str(local), port)), "another process")
                return Check.failed(f"{problem}: the port is in use by {holder}")
            else:
                if is_after_start:
                    self._missed_starts[local] = missed_before.get(local, 0) + 1
                why = (
                    f"{problem}: the address or the port was not available when the server started. {_REMEDY}"
                )
                # A restore must not fail for this reason, because it may do so on every node.
                if not is_after_start and self._missed_starts.get(local, 0) < _MAX_STARTS:
                    return Check.failed(why)
                result = Check.unknown(why)
        return result


def _resolve(name: str) -> list[Address]:
    """Return the IPv4 addresses of an entry, or its IPv6 addresses if it has none.

    The IPv6 addresses of `*` and `localhost` are optional, because many hosts disable IPv6.
    """
    if name == "*":
        return [IPv4Address(0)]
    try:
        found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except socket.gaierror, UnicodeError:
        return []
    addresses = [ip_address(str(entry[4][0]).partition("%")[0]) for entry in found]
    return [address for address in addresses if address.version == 4] or addresses


def _is_covered(address: Address, bound: Collection[Address]) -> bool:
    """Return whether a socket accepts connections to `address`. PostgreSQL's IPv6 sockets exclude IPv4."""
    return address in bound or any(own.is_unspecified and own.version == address.version for own in bound)


def _bind_error(address: Address, port: int) -> int | None:
    """Bind a socket as PostgreSQL does, and return the errno if the address is absent or in use."""
    try:
        require_local(address)
        with socket.socket(socket.AF_INET if address.version == 4 else socket.AF_INET6) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if address.version == 6:
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            probe.bind((str(address), port))
    except OSError as error:
        if error.errno not in {*_ABSENT, errno.EADDRINUSE}:
            raise
        return error.errno
    return None


def _is_dispensable(address: Address, nodes: Collection[str]) -> bool:
    """Return whether an address that this host lacks belongs to another node, or to a disabled IPv6 stack."""
    return address.is_loopback or address.is_unspecified or str(address) in nodes
