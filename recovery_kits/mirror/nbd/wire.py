"""An unbuffered asyncio wrapper for the socket of an NBD connection, with timeouts and optional TLS.

Invariants:
- A step that fails closes the connection, because the rest of the stream would be misinterpreted.
- No more bytes are read than the caller requested, so the socket can be handed over at a message boundary.
"""

import asyncio
import os
import socket
import ssl
import struct
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from ipaddress import ip_address

from recovery_kits.mirror.nbd import selinux
from recovery_kits.mirror.nbd.protocol import NbdError


class Wire:
    """An unbuffered, asynchronous stream socket for NBD.

    `subject` names the connection in error messages. `timeout_s` is the timeout of each `step` block.
    """

    def __init__(self, sock: socket.socket, subject: str, timeout_s: float) -> None:
        self._sock: socket.socket | None = sock
        self._sock.setblocking(False)
        self.subject, self._timeout_s = subject, timeout_s

    @asynccontextmanager
    async def step(self) -> AsyncIterator[None]:
        """Apply the timeout to the enclosed I/O, and close the connection if the block raises any exception.

        An OSError or a timeout is converted to NbdError.
        """
        try:
            async with asyncio.timeout(self._timeout_s):
                yield
        except OSError as error:
            self.close()
            timed_out = f"no response within {self._timeout_s:g} s"
            # asyncio replaces the system's error text, so the text is looked up by errno.
            reason = os.strerror(error.errno) if error.errno else timed_out
            raise NbdError(self.subject, reason, error.errno or 0) from error
        except BaseException:
            self.close()
            raise

    async def connect(self, address: str, port: int, local: str | None) -> None:
        """Connect the TCP socket, binding it to the source address `local` if that is given."""
        sock = self._require_socket()
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if local is not None:
            sock.bind((local, 0))
        await asyncio.get_running_loop().sock_connect(sock, (address, port))

    async def start_tls(self, context: ssl.SSLContext, *, as_server: bool = False) -> None:
        """Perform a TLS handshake and continue the connection inside TLS.

        No host name is sent or verified: any peer with a certificate derived from the cluster key is trusted.
        """
        sock = context.wrap_socket(
            self._require_socket(), server_side=as_server, do_handshake_on_connect=False
        )
        self._sock = sock
        await self._call_when_ready(sock.do_handshake, writes=False)

    async def send(self, message: bytes) -> None:
        """Send the whole message. Only one task may send at a time."""
        sock, remaining = self._require_socket(), memoryview(message)
        while remaining:
            remaining = remaining[await self._call_when_ready(sock.send, remaining, writes=True) :]

    async def read_exactly(self, length: int) -> bytes:
        """Read exactly `length` bytes. Raises NbdError if the peer closes the connection first."""
        sock, data = self._require_socket(), bytearray(length)
        missing = memoryview(data)
        while missing:
            if not (count := await self._call_when_ready(sock.recv_into, missing, writes=False)):
                raise self.error("the server closed the connection")
            missing = missing[count:]
        return bytes(data)

    async def _call_when_ready[T](self, operation: Callable[..., T], *args: object, writes: bool) -> T:
        """Call a non-blocking socket operation until it succeeds, waiting for readiness between attempts.

        `writes` selects whether to wait until the socket is writable or readable. TLS can ask for the
        opposite.
        """
        while True:
            try:
                return operation(*args)
            except ssl.SSLWantReadError:
                writes = False
            except ssl.SSLWantWriteError:
                writes = True
            except BlockingIOError:
                pass
            await self._wait_until_ready(writes=writes)

    async def _wait_until_ready(self, *, writes: bool) -> None:
        loop, descriptor, ready = asyncio.get_running_loop(), self._require_socket().fileno(), asyncio.Event()
        add, remove = (
            (loop.add_writer, loop.remove_writer) if writes else (loop.add_reader, loop.remove_reader)
        )
        add(descriptor, ready.set)
        try:
            await ready.wait()
        finally:
            remove(descriptor)

    async def read_line(self, max_bytes: int) -> bytes:
        """Read a line of at most `max_bytes` and return it without the newline.

        Raises NbdError if it is longer.
        """
        data = bytearray()
        while (byte := await self.read_exactly(1)) != b"\n":
            if len(data) == max_bytes:
                raise self.error(f"received a line that is longer than {max_bytes} bytes")
            data += byte
        return bytes(data)

    def error(self, reason: str) -> NbdError:
        """Return an NbdError whose subject is this connection."""
        return NbdError(self.subject, reason)

    def release(self) -> socket.socket:
        """Return the socket and transfer its ownership to the caller. This object is unusable afterwards."""
        sock, self._sock = self._require_socket(), None
        return sock

    def close(self, final_message: bytes = b"") -> None:
        """Send `final_message` on a best-effort basis and close the socket.

        Calling this again has no effect.
        """
        if self._sock is None:
            return
        sock = self.release()
        try:
            sock.send(final_message)
        except OSError:
            return
        finally:
            sock.close()

    def _require_socket(self) -> socket.socket:
        if self._sock is None:
            raise self.error("the session is closed")
        return self._sock


def create_client_wire(
    address: str, port: int, export: str, timeout_s: float, *, for_kernel: bool = False
) -> Wire:
    """Return an unconnected `Wire` with a TCP socket of the right family for the IP address `address`.

    Set `for_kernel` if the socket may be handed to an NBD device.
    """
    family = socket.AF_INET6 if ip_address(address).version == 6 else socket.AF_INET
    endpoint = f"[{address}]:{port}" if ":" in address else f"{address}:{port}"
    sock = selinux.create_socket(family) if for_kernel else socket.socket(family, socket.SOCK_STREAM)
    return Wire(sock, f"{endpoint}/{export}", timeout_s)


def enable_fast_failure(sock: socket.socket, user_timeout_ms: int) -> None:
    """Configure a TCP socket to fail soon after its peer dies, and to discard unsent data when it is closed.

    The connection fails when sent data or keepalive probes stay unacknowledged for `user_timeout_ms`
    (TCP_USER_TIMEOUT in tcp(7)). The last close resets the connection (SO_LINGER with a zero timeout). The
    kernel resends pending NBD requests on the next connection, so a late original must not arrive and
    overwrite newer data.
    """
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, user_timeout_ms)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
        sock.setsockopt(socket.IPPROTO_TCP, option, 1)
