"""Tests whether the TCP port of a service is open. The synchronous functions start their own event loop."""

import asyncio
import errno
import socket
from collections.abc import Iterator, Mapping
from enum import Enum, auto

from recovery_kits.linux.syn_probe import PortRejectedError, RawSocketError, probe_port


class PortState(Enum):
    """The result of one probe of a port."""

    OPEN = auto()
    CLOSED = auto()
    FILTERED = auto()
    UNKNOWN = auto()  # This host could not send the probe.


async def find_port_state(host: str, port: int, timeout_s: float) -> PortState:
    """Send one SYN to a port of the IP address `host`, and return what its answer shows."""
    try:
        await _send_syn(host, port, timeout_s)
    except PortRejectedError, TimeoutError:
        return PortState.FILTERED
    except ConnectionRefusedError:
        return PortState.CLOSED
    except OSError as error:
        # ICMP's "administratively prohibited" arrives as the first in IPv4, and as the second in IPv6.
        is_prohibited = error.errno in {errno.EHOSTUNREACH, errno.EACCES}
        is_filtered = is_prohibited and not isinstance(error, RawSocketError)
        return PortState.FILTERED if is_filtered else PortState.UNKNOWN
    return PortState.OPEN


def require_open_port(host: str, port: int, timeout_s: float) -> None:
    """Raise OSError unless the port of the IP address `host` answers in time.

    The server sees no connection, unless the user has no access to raw sockets.
    """
    try:
        asyncio.run(_send_syn(host, port, timeout_s))
    except RawSocketError:
        socket.create_connection((host, port), timeout_s).close()
    except TimeoutError:
        raise TimeoutError("timed out") from None


def describe_standby_ports(
    addresses: Mapping[str, str], owner: str, port: int, timeout_s: float, *, may_listen: bool = True
) -> Iterator[str]:
    """Yield a note for each standby at whose own address a port is filtered or in use.

    `addresses` has the owner and its standbys. Raise OSError if the port is not open at the owner's address.
    """
    require_open_port(addresses[owner], port, timeout_s)
    for node in sorted(addresses.keys() - {owner}):
        try:
            require_open_port(addresses[node], port, timeout_s)
        except OSError as error:
            if isinstance(error, ConnectionRefusedError) and not isinstance(error, PortRejectedError):
                continue  # The port is free, and not filtered.
            yield (
                f"{node} does not answer on port {port} of {addresses[node]} ({error.strerror or error}), "
                f"although {owner} does. Check that its firewall and its security groups admit the clients."
            )
        else:
            if not may_listen:
                yield f"another process listens on port {port} of {node}, which the service needs"


async def _send_syn(host: str, port: int, timeout_s: float) -> None:
    async with asyncio.timeout(timeout_s):
        await probe_port(host, port)
