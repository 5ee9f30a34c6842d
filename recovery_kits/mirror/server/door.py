"""Lets a client in when it has proven, by TLS, that it is a node of the cluster.

Keeps:
- the device's present client loses its place only to one that has proven itself, and came later;
- once somebody has, nobody is believed without, not even at a peer's address: any user of that node has it.
  Before that a blank disk is served in the clear, too: the mirror may be one of the first release;
- those who have proven nothing yet are bounded in number and time. The oldest goes first: a node needs some
  milliseconds.

nbdkit serves what is inside. It could speak TLS, but would have to have the device first.
"""

from __future__ import annotations

import asyncio
import concurrent.futures.thread  # noqa: F401 (asyncio loads it late, when it may have been replaced)
import contextlib
import os
import socket
import ssl
import syslog
from pathlib import Path
from typing import TYPE_CHECKING

from agent.files import replace_file
from agent.memory import keep_from_dumps
from recovery_kits.mirror.nbd.negotiation import introduce, receive
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.nbd.wire import Wire
from recovery_kits.mirror.relay.carrying import carry

if TYPE_CHECKING:
    from recovery_kits.mirror.server.listener import ClientSlot, Export

_PROOF_S = 10.0  # until a client has proven itself
_UNPROVEN = 64  # at a time
_PAUSE_S = 0.1  # after an accept that failed


class Door:
    """Of one export."""

    def __init__(self, export: Export, directory: Path) -> None:
        """`directory` has the certificates and the peers, which may change."""
        keep_from_dumps()
        self._export, self._directory = export, directory
        self._only_tls = export.tls or Path(export.note).exists()
        self._unproven = list[asyncio.Task[None]]()  # the oldest first
        self._came = self._seated = 0  # how many clients have come, and the last one that may have the device
        self._seating = asyncio.Lock()

    def serve(self, listeners: list[socket.socket], seat: ClientSlot) -> None:
        """Until killed, or an error that isn't one client's: the agent starts another one then."""
        asyncio.run(self._serve_or_end(listeners, seat))

    async def _serve_or_end(self, listeners: list[socket.socket], seat: ClientSlot) -> None:
        try:
            await self._serve(listeners, seat)
        except BaseExceptionGroup as errors:
            syslog.syslog(f"{self._export.name}: its server ends: {errors.exceptions[0]!r}")
            os._exit(1)  # any other way waits for the client's thread, and nobody is let in meanwhile

    async def _serve(self, listeners: list[socket.socket], seat: ClientSlot) -> None:
        async with asyncio.TaskGroup() as group:
            for listener in listeners:
                group.create_task(self._accept(listener, seat, group))

    async def _accept(self, listener: socket.socket, seat: ClientSlot, group: asyncio.TaskGroup) -> None:
        while True:
            await asyncio.sleep(0)  # sock_accept gives no other task a turn while somebody waits
            try:
                client, address = await asyncio.get_running_loop().sock_accept(listener)
            except OSError:  # the client has left already, or there are too many open files
                await asyncio.sleep(_PAUSE_S)
                continue
            if not self._export.admits_now(self._directory, address[0]):
                client.close()
                continue
            if len(self._unproven) == _UNPROVEN:
                self._unproven.pop(0).cancel()
            self._came += 1
            self._unproven.append(group.create_task(self._receive(client, address[0], self._came, seat)))

    async def _receive(self, client: socket.socket, address: str, number: int, seat: ClientSlot) -> None:
        """One client, from its first word to its end."""
        wire, present = Wire(client, self._export.name, _PROOF_S), asyncio.current_task()
        try:
            async with wire.step():
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                said = await self._prove(wire)
        except NbdError:
            return
        finally:
            self._unproven = [each for each in self._unproven if each is not present]
        with (
            contextlib.suppress(NbdError),
            wire.release() as proven,
            await self._seat(seat, number, address, said) as server,
        ):
            await asyncio.to_thread(carry, proven, server)  # until a later one takes its place

    async def _prove(self, wire: Wire) -> bytes:
        """What the client has said to its server; raises NbdError or OSError."""
        wants_tls, said = await receive(wire, in_clear=lambda: not self._only_tls)
        if wants_tls:
            await wire.secure(self._trust(), as_server=True)
            if not self._only_tls:
                self._only_tls = True
                with contextlib.suppress(OSError):  # then it holds for as long as this process
                    await asyncio.to_thread(replace_file, Path(self._export.note), b"")
        return said

    async def _seat(self, seat: ClientSlot, number: int, address: str, said: bytes) -> socket.socket:
        """The device's server, which has heard what this client said; raises NbdError or OSError."""
        ours, theirs = socket.socketpair()
        server, self._seated = Wire(ours, self._export.name, _PROOF_S), max(number, self._seated)
        async with server.step():
            await asyncio.shield(self._take(seat, number, address, theirs))
            await introduce(server, said)
        return server.release()

    async def _take(self, seat: ClientSlot, number: int, address: str, client: socket.socket) -> None:
        """To its end, also when the client has given up: of two at a time one's server would be forgotten."""
        with client:
            async with self._seating:
                if number < self._seated:  # its node has given it up, and come again
                    raise NbdError(self._export.name, "a later client has the device")
                if not self._export.admits_now(self._directory, address):
                    raise NbdError(self._export.name, "its node has left meanwhile")
                await asyncio.to_thread(seat.take, client, address)

    def _trust(self) -> ssl.SSLContext:
        """By the certificates as they are now."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_mode = ssl.CERT_REQUIRED
        context.num_tickets = 0
        context.load_verify_locations(self._directory / "ca-cert.pem")
        context.load_cert_chain(self._directory / "server-cert.pem", self._directory / "server-key.pem")
        return context
