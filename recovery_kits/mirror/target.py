"""Offers this node's leg to the others while the mirror is in service elsewhere, or nowhere.

Keeps:
- a leg is served only while no array runs on it here, and a disk that isn't ours is never served;
- the server outlives this: whoever stops it says so (`end`, `withdraw`).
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
_VAIN, _STAYS = 4, 5  # clients in a row that leave a server without TLS; looks that find one who stays
_PAUSES_S = (1.0, 2.0, 5.0, 10.0)  # after each failure in a row: the disk is read each time


class Target:
    """This node's leg, served."""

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
        """`look` reads the disk."""
        self._encryption = encryption
        self._place, self._array, self._tools = place, array, tools
        self._look, self._own = look, own
        self._mapping = LegMapping(place, array, tools.run)
        self._directory = place.runtime / place.tag  # its server's
        self.busy = asyncio.Lock()  # held by whoever changes what is on the disk, or who uses it
        self._disk_changed = asyncio.Event()
        self.serving = False
        self.why = ""  # it isn't served
        self.undrained = ""  # see Export
        self._outdated = True  # the server may be of an earlier release; checked before `serving` is set
        self._came: int | None = None  # see Server.in_vain
        self._vain = self._stays = 0  # how often that has changed; looks in a row that found a client

    @property
    def has_outdated_server(self) -> bool:
        """Whether a server of an earlier release still serves the leg."""
        return self.serving and self._outdated

    async def stand_by(self) -> None:
        """Until cancelled; then the server goes on. It is looked after, and started again if it ended."""
        failures = 0
        await self._own.load()
        while True:
            self._disk_changed.clear()
            try:
                async with self.busy:
                    await self._serve()
            except (Unfit, CommandFailed, NbdError, OSError) as trouble:
                self._tell(str(trouble))
                if self._own.holds is enums.Holds.UNKNOWN:  # it is told also while it can't be served
                    await self._look()
                pause_s = _PAUSES_S[min(failures, len(_PAUSES_S) - 1)]
                failures += 1
            else:
                self.why, self.serving, pause_s, failures = "", True, _LOOK_S, 0
            await self._own.keep()
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._disk_changed.wait()

    async def inspect(self) -> None:
        """Report the disk's content without serving it."""
        await self._own.load()  # the age of the copy is in the note
        async with self.busy:
            if (disk := await self._look()).holds not in _SERVABLE:
                self._tell(self._rejection(disk))

    def notify_disk_changed(self) -> None:
        """Inspect and serve the disk now instead of after the current retry delay."""
        self.why = ""
        self._disk_changed.set()

    async def end(self) -> None:
        """Return when nobody can write to the leg through us any more; raises NbdError."""
        self.serving = False
        await stop(self._directory)

    async def withdraw(self) -> None:
        """Stop the server once the source has disconnected, or after a timeout.

        The source may not have the new configuration yet, and the connection of a dead source lingers.
        """
        if await has_client(self._directory):
            self._tools.log(
                f"{self._place.disk} is served until its source disconnects, "
                f"for at most {_WITHDRAW_TIMEOUT_S:g} s"
            )
        with suppress(TimeoutError):
            async with asyncio.timeout(_WITHDRAW_TIMEOUT_S):
                while await has_client(self._directory):  # noqa: ASYNC110 (the server is another process)
                    await asyncio.sleep(_LOOK_S)
        await self.end()
        self._tools.log(f"{self._place.disk} is free: this node keeps no copy any more")

    async def encrypt(self) -> None:
        """From now on by TLS alone: the source has to connect again. Raises OSError, NbdError and Unfit."""
        async with self.busy:
            await self._encryption.demand()
            if self.serving:
                server = self._server(_present(self._place.own_addresses))
                await server.stop()
                await server.start()

    async def _serve(self) -> None:
        if (state := await self._array.state()) is not None:
            await self._stop(state)
        if not self._place.peers:
            await self.end()
            raise Unfit("the hierarchy has no other node")
        await self._encryption.look()
        server = self._server(_present(self._place.own_addresses))
        server.tell_peers()
        if await server.running():
            await server.renew()
            await self._offer_tls(server)
            self._outdated = self._outdated and await server.is_outdated()  # a current server stays so
            try:
                await self._own.glance()
            except FileNotFoundError:  # taken out: who holds it keeps its name from the next one
                await self.end()
                raise
            except OSError:  # it is told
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
        if using := users(self._place.disk_name):
            raise Unfit(f"{self._place.disk} is in use: {', '.join(using)}")
        if disk.holds is DiskContent.LEG and not self._encryption.only:
            server = Server(server.export.clear, self._place.runtime, self._tools.run)
        await server.start()
        self._outdated = False
        self._tools.log(f"{self._place.disk} is served to {', '.join(self._place.peers)}")

    async def _offer_tls(self, server: Server) -> None:
        """The source may know that the mirror is encrypted, and this node not: its state is new, say.

        It comes to a server without TLS again and again then, which gives way to one that takes either.
        """
        if self._encryption.only:
            return
        came = await server.in_vain()
        self._stays = self._stays + 1 if came is None else 0
        if self._stays >= _STAYS:
            self._vain = 0
        elif came not in {None, self._came}:
            self._came, self._vain = came, self._vain + 1
        if self._vain >= _VAIN:
            self._vain = 0
            await server.stop()
            await server.start()

    async def _stop(self, state: ArrayState) -> None:
        """Something has assembled it, though it is out of service here."""
        if using := users(state.name):
            await self.end()
            raise Unfit(f"/dev/{state.name} runs here and is in use: {', '.join(using)}")
        self._tools.log(f"/dev/{state.name} ran here, out of service: stopped")
        await self._array.stop()

    def _server(self, listen: tuple[str, ...]) -> Server:
        encryption = self._encryption
        peers = tuple(address for found in self._place.peers.values() for address in found)
        if not listen or not peers:
            raise Unfit("no address of this node, or of another, is known or up")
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
        shown, or_clear = encryption.credentials(), not encryption.only
        return Server(export, self._place.runtime, self._tools.run, shown, or_clear=or_clear)

    def _rejection(self, disk: FoundDisk) -> str:
        if disk.filesystem is not None and not self._tools.replicas.in_sync():
            return f"{disk.why}; {self._place.convert_advice}"
        return (
            f"{disk.why}; {self._place.wipe_advice}" if disk.holds is DiskContent.UNRECOGNISED else disk.why
        )

    def _tell(self, why: str) -> None:
        if why != self.why:
            self._tools.log(f"its copy isn't served: {why}")
        self.why, self.serving = why, False


class Unfit(Exception):
    """The leg can't be served now."""


def _present(addresses: tuple[str, ...]) -> tuple[str, ...]:
    """Those that this node has: one network that is down must not take the others along."""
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
