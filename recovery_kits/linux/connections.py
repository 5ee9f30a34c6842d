"""Lists and resets the TCP connections of local IP addresses, through the kernel's socket diagnostics.

Source: sock_diag(7) and include/uapi/linux/inet_diag.h.
"""

import asyncio
import errno
import os
import socket
import struct
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address
from itertools import islice
from typing import Annotated, ClassVar, NamedTuple

from msgspec import Meta

from agent.config.toml.host_port import HostPort
from agent.system.blocking import BlockingRunner
from recovery_kits.contract import Finding
from recovery_kits.linux.kernel import lacks_option
from recovery_kits.linux.netlink import DUMP, attribute, attributes, responses, send_batch

Address = IPv4Address | IPv6Address
Port = Annotated[int, Meta(ge=0, le=65_535)]

RESET_TIMEOUT_S = 0.5  # The longest time that a remove action spends on resetting connections.
_RESET_BATCH = 128  # The kernel's error responses to one batch must fit in the socket's receive buffer.
_SOCK_DIAG, _LIST_TCP, _DESTROY = 4, 18, 21  # NETLINK_SOCK_DIAG, TCPDIAG_GETSOCK and SOCK_DESTROY
# The TCP states in which the kernel can send a reset, and the peer may not have received a FIN: ESTABLISHED,
# FIN_WAIT1, CLOSE_WAIT, LAST_ACK and CLOSING.
_OPEN = sum(1 << state for state in (1, 4, 8, 9, 11))
_SYN_RECEIVED = 1 << 3  # The client of such a socket already considers itself connected.
_FILTER, _JUMP, _MATCH_SOURCE = 1, 1, 7  # INET_DIAG_REQ_BYTECODE, INET_DIAG_BC_JMP and INET_DIAG_BC_S_COND
_REQUEST = struct.Struct("=BBBxI48s")  # struct inet_diag_req_v2: family, protocol, extensions, states, ID
_LIST_REQUEST = struct.Struct("=3xB48xI4x")  # struct inet_diag_req: extensions and states
_INFO, _RESPONSE_BYTES = 2, 72  # INET_DIAG_INFO, and the size of struct inet_diag_msg
_BYTE_COUNTS = struct.Struct("=120xQQ")  # struct tcp_info: tcpi_bytes_acked and tcpi_bytes_received
_SOCKET_ID = slice(4, 52)  # The position of struct inet_diag_sockid in a response.
_ENDPOINTS = struct.Struct("!HH16s16s")  # The start of a socket ID: the ports, then the addresses.
_OPERATION = struct.Struct("=BBH")  # struct inet_diag_bc_op: code, offset if true, offset if false
_CONDITION = struct.Struct("=BBxxi")  # struct inet_diag_hostcond: family, prefix length, port or -1
_IPV4_MAPPED = bytes(10) + b"\xff\xff"


class Connection(NamedTuple):
    """The endpoints of a TCP connection, with packed addresses. Agents exchange the fields in this order."""

    local: bytes
    local_port: Port
    remote: bytes
    remote_port: Port


class DynamicAddresses(ABC):
    """A mixin for a kit whose clients connect to addresses that its parameters do not name.

    The agent tracks the connections of these addresses, as it does for those of `Kit.answers_on`.
    """

    # True if the clients are on the internet, and NAT translates their destination to a local address that
    # differs between nodes.
    is_behind_nat: ClassVar[bool] = False

    @abstractmethod
    def current_addresses(self) -> Sequence[Address]:
        """Return the local addresses that clients connect to. May block briefly, or raise OSError."""


def list_connections(addresses: Collection[Address], limit: int) -> list[Connection]:
    """Return up to `limit` connections whose local address is one of `addresses`.

    The call blocks, and raises OSError on failure. An IPv4 connection of an IPv6 socket is returned as IPv4.
    """
    found = []
    for family, socket_id, _ in islice(_find_sockets(addresses, _OPEN | _SYN_RECEIVED), limit):
        local_port, remote_port, local, remote = _ENDPOINTS.unpack_from(socket_id)
        if family == socket.AF_INET:
            local, remote = local[:4], remote[:4]
        elif local.startswith(_IPV4_MAPPED):
            local, remote = local[12:], remote[12:]
        found.append(Connection(local, local_port, remote, remote_port))
    return found


class TcpCounter:
    """Reads one of the kernel's TCP counters, which covers IPv4 and IPv6 since the boot.

    The kernel's file stays open between reads, because opening it costs more than reading it.
    """

    _COLUMN: ClassVar[int]  # The position in the row `Tcp` of /proc/net/snmp.

    def __init__(self) -> None:
        self._file: int | None = None

    def read(self) -> int:
        """Return the count without blocking. Raise OSError on failure."""
        if self._file is None:
            self._file = os.open("/proc/thread-self/net/snmp", os.O_RDONLY)
        table = os.pread(self._file, 16_384, 0)
        return int(table[table.rindex(b"\nTcp: ") :].split(maxsplit=self._COLUMN + 1)[self._COLUMN])

    def close(self) -> None:
        """Close the file. The next `read` opens it again."""
        if self._file is not None:
            os.close(self._file)
            self._file = None


class ResetCounter(TcpCounter):
    """The number of TCP resets that this host has sent."""

    _COLUMN = 14  # OutRsts


class AcceptCounter(TcpCounter):
    """The number of TCP connections that this host has accepted."""

    _COLUMN = 6  # PassiveOpens
    _own = 0  # The connections that this process has made to loopback, which no client can have made.

    @classmethod
    def discount_own(cls) -> None:
        """Leave out one connection on which a server on loopback has answered this process."""
        cls._own += 1

    def read(self) -> int:
        """Return the count minus the discounted connections, without blocking. Raise OSError on failure."""
        return super().read() - self._own


class ProgressMonitor:
    """Detects that the packets of local TCP endpoints reach their clients.

    A client proves that by acknowledging data, or by sending new data a second time. A client that receives
    nothing can still send once, but then it only retransmits.
    """

    def __init__(self, endpoints: Collection[HostPort]) -> None:
        self._endpoints = endpoints
        self._sockets = dict[bytes, tuple[int, int, int]]()  # Bytes acked, received and first received.
        self._progress_s: float | None = None

    def idle_s(self) -> float | None:
        """Return the time since a poll found progress, or None if none has."""
        return None if self._progress_s is None else time.monotonic() - self._progress_s

    def poll(self, limit: int) -> None:
        """Compare up to `limit` connections with the previous poll. Blocks, and raises OSError on failure."""
        previous, self._sockets = self._sockets, {}
        hosts, ports = {ip_address(at.host) for at in self._endpoints}, {at.port for at in self._endpoints}
        for _, socket_id, details in islice(_find_sockets(hosts, _OPEN, 1 << (_INFO - 1)), limit):
            if _ENDPOINTS.unpack_from(socket_id)[0] in ports and (
                info := dict(attributes(details)).get(_INFO)
            ):
                acked, received = _BYTE_COUNTS.unpack_from(info)
                old_acked, old_received, first = previous.get(socket_id, (acked, received, received))
                self._sockets[socket_id] = acked, received, first
                if acked > old_acked or received > old_received > first:
                    self._progress_s = time.monotonic()


class ConnectionResetter:
    """Resets the connections of addresses that are about to leave this node.

    Invariants:
    - `reset` raises no error and returns within `RESET_TIMEOUT_S`, so it cannot hold up a remove action.
    """

    def __init__(self, log: Callable[[str], None]) -> None:
        self._log = log
        self._kernel = BlockingRunner("the kernel", timeout_s=RESET_TIMEOUT_S)

    async def reset(
        self, get_addresses: Callable[[], Collection[Address]], spared: Collection[HostPort] = ()
    ) -> None:
        """Send a TCP reset on every connection of the addresses that the blocking `get_addresses` returns.

        Call this while the addresses are still configured, because the kernel cannot send from them later.
        The connections of the local IPv4 endpoints in `spared` stay open.
        """
        deadline = time.monotonic() + RESET_TIMEOUT_S
        try:
            count = await self._kernel.run(lambda: _destroy_sockets(get_addresses(), deadline, spared))
        except OSError as error:
            self._log(
                f"cannot reset the open TCP connections: {error}. "
                "Their clients notice the move when the next owner takes over."
            )
        else:
            if count:
                self._log(f"TCP connections that were reset: {count}")


async def check_reset_support() -> list[Finding]:
    """Return a note if this kernel cannot reset the connections of an address that leaves the node."""
    if not await asyncio.to_thread(lacks_option, "CONFIG_INET_DIAG_DESTROY"):
        return []
    problem = (
        "the kernel was built without CONFIG_INET_DIAG_DESTROY, so clients notice a switchover only when the "
        "next owner takes over"
    )
    return [Finding(problem, "boot a kernel that has this option, as RHEL does from 9.3", note=True)]


def _destroy_sockets(
    addresses: Collection[Address], deadline: float, spared: Collection[HostPort] = ()
) -> int:
    """Abort the connections of `addresses` until none is left or `deadline` passes, and return the count."""
    count = 0
    kept = {(endpoint.port, socket.inet_aton(endpoint.host) + bytes(12)) for endpoint in spared}
    while time.monotonic() < deadline:
        requests = (
            _REQUEST.pack(family, socket.IPPROTO_TCP, 0, 0, socket_id)
            for family, socket_id, _ in _find_sockets(addresses, _OPEN)
            if _ENDPOINTS.unpack_from(socket_id)[::2] not in kept
        )
        found = 0
        # All batches come from one dump, because each dump visits the host's whole table from its start.
        while time.monotonic() < deadline and (batch := list(islice(requests, _RESET_BATCH))):
            errors = send_batch(_SOCK_DIAG, _DESTROY, batch)
            for code in errors:
                if code == errno.EOPNOTSUPP:
                    raise OSError(code, "the kernel was built without CONFIG_INET_DIAG_DESTROY")
                if code not in {errno.ENOENT, errno.ESTALE}:  # The socket has closed meanwhile.
                    raise OSError(code, os.strerror(code))
            found += len(batch)
            count += len(batch) - len(errors)
        # A dump can skip a socket if others are destroyed meanwhile, so it is repeated. Do not wait for an
        # empty one, because clients reconnect at once.
        if found < _RESET_BATCH:
            break
    return count


def _find_sockets(
    addresses: Collection[Address], states: int, extensions: int = 0
) -> Iterator[tuple[int, bytes, bytes]]:
    """Yield the family, ID and attributes of each TCP socket in one of `states` on one of `addresses`."""
    if not addresses:
        return
    # Unlike SOCK_DIAG_BY_FAMILY, this request lists IPv4 and IPv6 in one pass over the kernel's hash table.
    body = _LIST_REQUEST.pack(extensions, states) + attribute(_FILTER, _compile_filter(addresses))
    for response in responses(_SOCK_DIAG, _LIST_TCP, DUMP, body):
        yield response.content[0], response.content[_SOCKET_ID], response.content[_RESPONSE_BYTES:]


def _compile_filter(addresses: Collection[Address]) -> bytes:
    """Return the inet_diag bytecode that accepts a socket whose local address is one of `addresses`.

    The kernel accepts a socket if the program ends exactly at its last byte, and rejects it if the program
    jumps four bytes further. A condition that fails skips the jump to the end that follows it.
    """
    program = b""
    for address in addresses:
        family = socket.AF_INET if address.version == 4 else socket.AF_INET6
        condition = _CONDITION.pack(family, address.max_prefixlen, -1) + address.packed
        size = _OPERATION.size + len(condition)
        accept = _OPERATION.pack(_JUMP, _OPERATION.size, _OPERATION.size + len(program)) if program else b""
        program = _OPERATION.pack(_MATCH_SOURCE, size, size + _OPERATION.size) + condition + accept + program
    return program
