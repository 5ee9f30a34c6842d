"""Accepts and authenticates the clients of one export, and hands the device to one client at a time.

Invariants:
- The device has one client. A new client is served only after the previous connection process has exited,
  because that process could still overwrite newer data. A mirror has one source, so the previous connection
  is a dead one.
- Only an authenticated client that connected later displaces the current client.
- A client that does not come from a peer's address is closed before the greeting. The peers are read from a
  file for each client, because nodes join and leave while the source stays connected.
- Once a client has used TLS, every client must, because any user of a peer can connect from its address.
  Until then an export with a `note` (the path of a TLS marker file) also accepts cleartext, because the first
  release may have created the mirror.
- Unauthenticated clients are bounded in number and time. The oldest one is closed first.

The process has one thread, because it forks.
"""

import asyncio
import os
import signal
import socket
import ssl
import syslog
from pathlib import Path

from agent.system.imports import complete_imports
from agent.system.processes.memory import disable_core_dumps, protect_from_memory_pressure
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.nbd.wire import Wire
from recovery_kits.mirror.server import connection, expiry, identity
from recovery_kits.mirror.server.export import Export
from recovery_kits.mirror.server.handshake import HANDSHAKE_TIMEOUT_S, Option, greet_client

_MAX_UNAUTHENTICATED = 64
_ACCEPT_RETRY_S = 0.1
_EXIT_TIMEOUT_S, _EXIT_POLL_S = 5.0, 0.005  # a killed process waits for its outstanding disk I/O


class Acceptor:
    """The disk server's accept loop: it authenticates clients and forks a process to serve them."""

    def __init__(self, export: Export, directory: Path) -> None:
        """Use the certificates and the peers file in `directory`. Both may change at any time."""
        disable_core_dumps()
        self._export, self._directory = export, directory
        self._offers_tls = export.tls or bool(export.note)
        self._requires_tls = export.tls or (bool(export.note) and Path(export.note).exists())
        self._unauthenticated = list[asyncio.Task[None]]()  # the oldest first
        self._accepted = 0  # clients are numbered in the order of their arrival
        self._newest = 0  # the highest number of an authenticated client
        self._handover = asyncio.Lock()
        self._child: int | None = None  # an exited child stays a zombie until the next client arrives

    def run(self, listeners: list[socket.socket]) -> None:
        """Accept clients until the process is killed, fails or expires.

        The agent then starts another listener.
        """
        complete_imports()
        if refused := protect_from_memory_pressure():
            syslog.syslog(f"{self._export.name}: the disk server runs without {', '.join(refused)}")
        try:
            asyncio.run(self._serve(listeners))
        except BaseExceptionGroup as errors:
            syslog.syslog(f"{self._export.name}: the disk server failed: {errors.exceptions[0]!r}")
            raise

    async def _serve(self, listeners: list[socket.socket]) -> None:
        async with asyncio.TaskGroup() as group:
            for listener in listeners:
                group.create_task(self._accept(listener, group))
            await self._wait_for_expiry()
            syslog.syslog(f"{self._export.name}: the disk server is exiting: it has no agent and no client")
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()

    async def _wait_for_expiry(self) -> None:
        while True:
            await asyncio.sleep(expiry.POLL_INTERVAL_S)
            flags = os.WEXITED | os.WNOHANG | os.WNOWAIT
            if self._child is not None and not os.waitid(os.P_PID, self._child, flags):  # noqa: ASYNC222 (it does not block)
                expiry.renew(self._directory)
            elif expiry.has_expired(self._directory):
                return

    async def _accept(self, listener: socket.socket, group: asyncio.TaskGroup) -> None:
        while True:
            await asyncio.sleep(0)  # sock_accept does not yield while connections are waiting
            try:
                client, (address, *_) = await asyncio.get_running_loop().sock_accept(listener)
            except OSError:  # the client has already left, or there are too many open files
                await asyncio.sleep(_ACCEPT_RETRY_S)
                continue
            if not self._export.admits_now(self._directory, address):
                client.close()
                continue
            if len(self._unauthenticated) == _MAX_UNAUTHENTICATED:
                self._unauthenticated.pop(0).cancel()
            self._accepted += 1
            self._unauthenticated.append(group.create_task(self._admit(client, address, self._accepted)))

    async def _admit(self, client: socket.socket, address: str, number: int) -> None:
        wire, this_task = Wire(client, self._export.name, HANDSHAKE_TIMEOUT_S), asyncio.current_task()
        try:
            async with wire.step():
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                option = await self._authenticate(wire)
        except NbdError:
            return
        finally:
            self._unauthenticated = [task for task in self._unauthenticated if task is not this_task]
        self._newest = max(self._newest, number)
        with wire.release() as sock:
            async with self._handover:
                # A source that has connected again has given up its earlier attempt.
                if number == self._newest and self._export.admits_now(self._directory, address):
                    await self._hand_over(sock, address, option)

    async def _authenticate(self, wire: Wire) -> Option | None:
        """Return the first option of a cleartext client, or None after a TLS handshake."""
        option = await greet_client(
            wire, offers_tls=self._offers_tls, requires_tls=lambda: self._requires_tls
        )
        if option is None:
            await wire.start_tls(self._tls_context(), as_server=True)
            self._requires_tls = True
        return option

    async def _hand_over(self, sock: socket.socket, address: str, option: Option | None) -> None:
        """Replace the connection process with one that serves `sock`.

        On failure, the client has to reconnect.
        """
        try:
            await self._stop_child()
            identity.record_client(self._directory, address)
            self._child = connection.spawn(sock, self._export, option)
        except OSError as error:
            syslog.syslog(f"{self._export.name}: cannot serve {address}: {error}")

    async def _stop_child(self) -> None:
        """Kill the connection process and wait until it has exited. Raises TimeoutError."""
        if self._child is None:
            return
        os.kill(self._child, signal.SIGKILL)
        for _ in range(round(_EXIT_TIMEOUT_S / _EXIT_POLL_S)):
            if os.waitid(os.P_PID, self._child, os.WEXITED | os.WNOHANG):  # noqa: ASYNC222 (it does not block)
                self._child = None
                return
            await asyncio.sleep(_EXIT_POLL_S)
        raise TimeoutError(
            f"the disk server's process {self._child} was killed, but has not "
            "exited because it is still waiting for disk I/O"
        )

    def _tls_context(self) -> ssl.SSLContext:
        """Create a server TLS context from the certificate files now in the server's directory."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_mode = ssl.CERT_REQUIRED
        context.num_tickets = 0
        context.load_verify_locations(self._directory / "ca-cert.pem")
        context.load_cert_chain(self._directory / "server-cert.pem", self._directory / "server-key.pem")
        return context
