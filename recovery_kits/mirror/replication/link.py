"""The network block device of one other node's leg, through all its connections.

Keeps: a device is found again by its identifier; nothing that isn't ours is ever touched. The kernel gets
a connection only after the leg behind it was looked at (the caller does that, on the `Session`).
"""

from __future__ import annotations

import errno
import socket
from contextlib import suppress
from pathlib import Path

from recovery_kits.linux import sockets
from recovery_kits.mirror.md.leg import read_direct
from recovery_kits.mirror.nbd import devices
from recovery_kits.mirror.nbd.io_stats import Answers, answers
from recovery_kits.mirror.nbd.negotiation import Session, negotiate
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.relay.launcher import Relays
from recovery_kits.mirror.spec import MirrorSpec

_DEAD_CONNECTION_S = 24 * 3_600  # requests wait for us to decide; md would fail the leg at the first error
_PATIENT_S = 3_600  # a relay that answers at its own time: whether it does is for the agent to judge
_PROBE_BYTES = 4_096


def former_peers(place: MirrorSpec) -> list[str]:
    """The nodes that the hierarchy doesn't have any more, and whose legs are still connected."""
    ours = place.identifier("")
    connected = {each.removeprefix(ours) for each in devices.identifiers() if each.startswith(ours)}
    return sorted(connected.difference(place.peers))


def request_timeout_s(place: MirrorSpec) -> int:
    """Return how long the kernel waits for a synchronous target's reply before it drops the connection."""
    return max(1, place.dead_after_ms // 2_000)


class Link:
    """The way to one node's leg."""

    def __init__(self, place: MirrorSpec, node: str, relays: Relays) -> None:
        """Connections go through `relays` where they must."""
        self.node, self._place, self._relays = node, place, relays
        self._addresses = place.peers.get(node, ())  # a former peer has none
        self._at = place.preferred_path
        self._identifier = place.identifier(node)
        self.index: int | None = None  # of the device, while there is one
        self.dead = False  # the kernel has lost the connection
        self.behind: Path | None = None  # where the relay of the next connection records what it hasn't sent
        self._proven = False  # the node has spoken TLS: nothing is said to it without any more
        self.heard_all = False  # since the device was connected; else it may be dead without our knowing
        # The file exists while the server is of this release. Like the connection, it outlives the agent.
        self._current_marker = place.runtime / ".links" / f"{place.tag}@{node}"

    @property
    def device(self) -> str:
        """The name of its block device, such as "nbd0"; "" while there is none."""
        return "" if self.index is None else f"nbd{self.index}"

    @property
    def address(self) -> str:
        """The address in use, or that was tried last."""
        return self._addresses[self._at]

    @property
    def preferred_address(self) -> str:
        """The node's address on the comm path for replication."""
        return self._addresses[self._place.preferred_path]

    @property
    def has_current_server(self) -> bool:
        """Whether the connection is known to lead to a server of this release or a later one."""
        return self._current_marker.exists()

    def find(self) -> None:
        """See which device is ours; raises NbdError."""
        found = devices.find(self._identifier)
        if found != self.index:
            connected = sockets.connected(self._addresses, self._place.port)
            # It may have died while no agent listened, and what waits for a dead one is in no counter.
            self.index, self.dead, self.heard_all = found, found is not None and connected is None, False
            self._at = self._addresses.index(connected) if connected else self._at

    async def open(self, *, limit_s: float) -> Session:
        """Connect over the replication comm path, or else over the others by priority.

        Each address has `limit_s` to answer. Raises NbdError.
        """
        order = sorted(range(len(self._addresses)), key=lambda at: at != self._place.preferred_path)
        for at in order:
            try:
                return await self._open(at, limit_s)
            except NbdError:
                if at == order[-1]:
                    raise
        raise NbdError(self.node, "it has no address")

    async def open_other(self, *, limit_s: float) -> Session:
        """A session over the address after the one in use: that one has just failed."""
        return await self._open((self._at + 1) % len(self._addresses), limit_s)

    async def connect(self, session: Session) -> None:
        """Make a device of a session."""
        size_bytes, flags = session.size_bytes, session.flags
        with self._detached(session) as sock:
            self.index = await devices.connect(
                sock,
                size_bytes,
                flags,
                identifier=self._identifier,
                # What was sent on a dead connection is sent on the next one only when this time is over.
                request_timeout_s=_PATIENT_S if self.behind else request_timeout_s(self._place),
                dead_connection_timeout_s=_DEAD_CONNECTION_S,
            )
        self.dead, self.heard_all = False, True
        self._record_server(is_current=session.sector_bytes is not None)

    async def reconnect(self, session: Session) -> None:
        """Give the device another connection for the dead one; what waits goes on. Raises NbdError."""
        assert self.index is not None
        self.dead = False  # before: what comes next may die at once
        with self._detached(session) as sock:
            try:
                await devices.reconfigure(self.index, sock, identifier=self._identifier)
            except NbdError as error:
                self.dead = error.errno != errno.EALREADY
                raise
        self.heard_all = True
        self._record_server(is_current=session.sector_bytes is not None)

    async def disconnect(self) -> None:
        """Take the connection away: what waits fails. Nothing to take away is success."""
        self.find()
        if self.index is not None:
            await devices.disconnect(self.index)
        self._record_server(is_current=False)

    def probe(self) -> None:
        """Read one block through the kernel's device, and block until the target answers. Raises OSError.

        A flush would prove nothing, because the kernel sends none to a synchronous target.
        """
        read_direct(Path("/dev") / self.device, 0, _PROBE_BYTES)

    def answers(self) -> Answers:
        """How its device has answered so far."""
        return answers(self.device)

    def _record_server(self, *, is_current: bool) -> None:
        """Update the marker. A failure must not stop replication: a missing marker only blocks commands."""
        with suppress(OSError):
            if is_current:
                self._current_marker.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                self._current_marker.touch()
            else:
                self._current_marker.unlink()

    async def _open(self, at: int, limit_s: float) -> Session:
        self._at = at
        if not self._relays.only_tls() and not self._proven:
            try:
                return await self._agree(limit_s, by_tls=False)
            except NbdError as error:
                if error.errno != errno.ENOKEY:  # else the target is encrypted already
                    raise
        session = await self._agree(limit_s, by_tls=True)
        self._proven = True
        return session

    async def _agree(self, limit_s: float, *, by_tls: bool) -> Session:
        place, own = self._place, self._place.own_addresses[self._at : self._at + 1]  # the same comm path's
        local = own[0] if own else None
        if place.mode == "sync" and not by_tls:
            session = await negotiate(self.address, place.port, place.tag, limit_s=limit_s, local=local)
            return self._of_one_mode(session)
        session = await self._relays.open(
            self.address,
            place.port,
            place.tag,
            limit_s=limit_s,
            user_timeout_ms=self._user_timeout_ms,
            local=local,
            behind=self.behind,
            by_tls=by_tls,
        )
        return self._of_one_mode(session)

    def _of_one_mode(self, session: Session) -> Session:
        mode = session.description.partition(" ")[0]
        if mode != self._place.mode:
            session.close()
            why = f"it serves in mode {mode or 'unknown'}, and here the mode is {self._place.mode}"
            raise NbdError(self.node, f"{why}: their configurations differ")
        return session

    @property
    def _user_timeout_ms(self) -> int:
        """In so long a dead peer is noticed: in time to try another address."""
        return max(500, self._place.dead_after_ms * 2 // 5)

    def _detached(self, session: Session) -> socket.socket:
        return session.detach(user_timeout_ms=self._user_timeout_ms)
