"""The target role of a mirror: serve the local disk over NBD while the mirror is out of service on this node.

Invariants:
- The disk is served only while no array runs on it locally.
- A disk that is neither blank nor a leg of this mirror is never served.
- The disk server is a separate process that outlives the agent. It must be stopped explicitly, with
  `stop_server` or `withdraw`.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress

from agent.core import enums
from recovery_kits.contract import CommandFailed, Tools
from recovery_kits.mirror.convert.mapping import LegMapping
from recovery_kits.mirror.disk import DiskContent, FoundDisk
from recovery_kits.mirror.encryption import Encryption
from recovery_kits.mirror.holders import users
from recovery_kits.mirror.local_replica import OwnCopy
from recovery_kits.mirror.md.array import Array, ArrayState
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.server.export import Export
from recovery_kits.mirror.server.leg_server import Server, has_client, stop
from recovery_kits.mirror.spec import MirrorSpec

_SERVABLE = frozenset({DiskContent.LEG, DiskContent.BLANK})
_LOOK_S = 1.0
_WITHDRAW_TIMEOUT_S = 30.0  # for the source to load the new configuration and disconnect
# A cleartext-only disk server is replaced after this many consecutive short-lived clients. The count is reset
# when a client stays connected for this many polls.
_VAIN, _STAYS = 4, 5
_PAUSES_S = (1.0, 2.0, 5.0, 10.0)  # backoff after consecutive failures, because each attempt reads the disk


class Target:
    """Manages the NBD disk server that exports this node's disk to the mirror's source."""

    def __init__(
        self,
        place: MirrorSpec,
        array: Array,
        tools: Tools,
        *,
        look: Callable[[], Awaitable[FoundDisk]],
        own: OwnCopy,
        encryption: Encryption,
    ) -> None:
        """Create the target. `classify_disk` inspects the local disk and returns its content."""
        self._encryption = encryption
        self._place, self._array, self._tools = place, array, tools
        self._look, self._own = look, own
        self._mapping = LegMapping(place, array, tools.run)
        self._directory = place.runtime / place.tag  # the disk server's runtime directory
        self.busy = asyncio.Lock()  # held by any task that changes the disk's content or the way it is used
        self._disk_changed = asyncio.Event()
        self.serving = False
        self.why = ""  # the reason why the disk is not served, or ""
        self.undrained = ""  # see `Export.undrained`
        # The server may be from an earlier release. This is checked before `serving` is set.
        self._outdated = True
        self._came: int | None = None  # the last result of `Server.in_vain`
        # The number of changes of that result, and of consecutive polls that found a connected client.
        self._vain = self._stays = 0

    @property
    def has_outdated_server(self) -> bool:
        """Return whether the disk is still served by the disk server of an earlier release."""
        return self.serving and self._outdated

    async def stand_by(self) -> None:
        """Keep the disk server running until cancelled, and restart it if it exits.

        Cancellation leaves the server running.
        """
        failures = 0
        await self._own.load()
        while True:
            self._disk_changed.clear()
            try:
                async with self.busy:
                    await self._serve()
            except (Unfit, CommandFailed, NbdError, OSError) as error:
                self._tell(str(error))
                # Report the disk's content even if the disk cannot be served.
                if self._own.holds is enums.Holds.UNKNOWN:
                    await self._look()
                delay_s = _PAUSES_S[min(failures, len(_PAUSES_S) - 1)]
                failures += 1
            else:
                self.why, self.serving, delay_s, failures = "", True, _LOOK_S, 0
            await self._own.keep()
            with suppress(TimeoutError):
                async with asyncio.timeout(delay_s):
                    await self._disk_changed.wait()

    async def inspect(self) -> None:
        """Inspect the local disk and report its content to the agent, without starting the disk server."""
        await self._own.load()  # The replica record has the time at which the replica was last in sync.
        async with self.busy:
            if (disk := await self._look()).holds not in _SERVABLE:
                self._tell(self._rejection(disk))

    def notify_disk_changed(self) -> None:
        """Make `stand_by` inspect and serve the disk immediately instead of after its current retry delay."""
        self.why = ""
        self._disk_changed.set()

    async def end(self) -> None:
        """Stop the disk server, and return when no source can write to the disk any more. Raises NbdError."""
        self.serving = False
        await stop(self._directory)

    async def withdraw(self) -> None:
        """Stop the disk server once the source has disconnected, or after a timeout.

        The wait is needed because the source may not have the new configuration yet. The timeout is needed
        because the connection of a dead source lingers.
        """
        if await has_client(self._directory):
            self._tools.log(
                f"serving {self._place.disk} until the source disconnects, "
                f"for at most {_WITHDRAW_TIMEOUT_S:g} s"
            )
        with suppress(TimeoutError):
            async with asyncio.timeout(_WITHDRAW_TIMEOUT_S):
                while await has_client(self._directory):  # noqa: ASYNC110 (the server is another process)
                    await asyncio.sleep(_LOOK_S)
        await self.end()
        self._tools.log(f"{self._place.disk} is released: this node no longer maintains a replica")

    async def encrypt(self) -> None:
        """Require TLS from now on, and restart the disk server, which forces the source to reconnect.

        Raises OSError, NbdError and CannotServeError.
        """
        async with self.busy:
            await self._encryption.demand()
            if self.serving:
                server = self._server(_present(self._place.own_addresses))
                await server.stop()
                await server.start()

    async def _serve(self) -> None:
        """Start the disk server if it is not running, or update its peers and credentials if it is.

        Raise CannotServeError if the disk must not be served.
        """
        if (state := await self._array.state()) is not None:
            await self._stop(state)
        if not self._place.peers:
            await self.end()
            raise Unfit("the hierarchy has no other node to replicate with")
        await self._encryption.look()
        server = self._server(_present(self._place.own_addresses))
        server.tell_peers()
        if await server.running():
            await server.renew()
            await self._offer_tls(server)
            # A server of this release needs no further check.
            self._outdated = self._outdated and await server.is_outdated()
            try:
                await self._own.glance()
            # The disk was detached. While the server holds it open, a replacement disk cannot get its device
            # name.
            except FileNotFoundError:
                await self.end()
                raise
            except OSError:  # The replica has already been reported as unreadable.
                pass
            await self._mapping.follow_growth()
            return
        disk = await self._look()
        if not self._mapping.matches(disk.layout):
            await self.end()
            await self._mapping.apply(disk.layout)
            server = self._server(server.export.listen)
        if disk.holds not in _SERVABLE:
            raise Unfit(self._rejection(disk))
        if uses := users(self._place.disk_name):
            raise Unfit(f"{self._place.disk} is in use: {', '.join(uses)}")
        if disk.holds is DiskContent.LEG and not self._encryption.only:
            server = Server(server.export.clear, self._place.runtime, self._tools.run)
        await server.start()
        self._outdated = False
        self._tools.log(f"serving {self._place.disk} to {', '.join(self._place.peers)}")

    async def _offer_tls(self, server: Server) -> None:
        """Replace a cleartext-only disk server with one that also accepts TLS, if clients keep disconnecting.

        The source may require TLS while this node has no TLS marker file, for example because its state
        directory is new. The source then connects and disconnects repeatedly.
        """
        if self._encryption.only:
            return
        counter = await server.in_vain()
        self._stays = self._stays + 1 if counter is None else 0
        if self._stays >= _STAYS:
            self._vain = 0
        elif counter not in {None, self._came}:
            self._came, self._vain = counter, self._vain + 1
        if self._vain >= _VAIN:
            self._vain = 0
            await server.stop()
            await server.start()

    async def _stop(self, state: ArrayState) -> None:
        """Stop an array that another program assembled while the mirror is out of service on this node.

        If the array is in use, stop the disk server instead and raise CannotServeError.
        """
        if uses := users(state.name):
            await self.end()
            raise Unfit(
                f"/dev/{state.name} is running on {self._place.node}, where the mirror is out of service, "
                f"and is in use: {', '.join(uses)}"
            )
        self._tools.log(f"stopping /dev/{state.name}, because the mirror is out of service on this node")
        await self._array.stop()

    def _server(self, listen: tuple[str, ...]) -> Server:
        encryption = self._encryption
        peers = tuple(address for addresses in self._place.peers.values() for address in addresses)
        if not listen or not peers:
            raise Unfit(f"none of the addresses of {self._place.node} is up, or no peer has a known address")
        export = Export(
            name=self._place.tag,
            device=self._place.leg,
            peers=peers,
            listen=listen,
            port=self._place.port,
            tls=encryption.configured is True,
            note=str(encryption.note) if encryption.configured is None else "",
            mode=self._place.mode,
            undrained=self.undrained,
        )
        credentials, allow_cleartext = encryption.credentials(), not encryption.only
        return Server(export, self._place.runtime, self._tools.run, credentials, or_clear=allow_cleartext)

    def _rejection(self, disk: FoundDisk) -> str:
        if disk.filesystem is not None and not self._tools.replicas.in_sync():
            return f"{disk.why}; {self._place.convert_advice}"
        return (
            f"{disk.why}; {self._place.wipe_advice}" if disk.holds is DiskContent.UNRECOGNISED else disk.why
        )

    def _tell(self, why: str) -> None:
        if why != self.why:
            self._tools.log(f"cannot serve the local replica: {why}")
        self.why, self.serving = why, False


class Unfit(Exception):
    """The local disk cannot currently be served to the mirror's source."""


def _present(addresses: tuple[str, ...]) -> tuple[str, ...]:
    """Return the `addresses` that are currently assigned to this host.

    The disk server listens only on these, so that one interface that is down does not disable the others.
    """
    found = []
    for address in addresses:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as sock:
            try:
                sock.bind((address, 0))
            except OSError:
                continue
            found.append(address)
    return tuple(found)
