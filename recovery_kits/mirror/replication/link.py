"""The NBD device through which the source reaches one target's leg, across reconnections.

Invariants:
- The device is found by its identifier, so a device that does not belong to this mirror is never touched.
- The kernel gets a connection only after the caller has validated the leg through the `Session`.
- A disconnect does not wait for the target. The kernel cannot disconnect a device while it is sending a
  request, and an async relay reads nothing while its backlog is full, so such a relay is killed. In sync
  mode, the kernel's request timeout ends the send.
"""

import asyncio
import errno
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from agent.system.blocking import BlockingRunner
from recovery_kits.linux import sockets
from recovery_kits.mirror.md.array import Array
from recovery_kits.mirror.md.leg import read_direct
from recovery_kits.mirror.nbd import devices, selinux
from recovery_kits.mirror.nbd.io_stats import IoCounters, read_io_counters
from recovery_kits.mirror.nbd.negotiation import Session, greet, negotiate
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.nbd.wire import create_client_wire
from recovery_kits.mirror.relay.launcher import RelayLauncher
from recovery_kits.mirror.replication.unsent import UnsentWrites
from recovery_kits.mirror.spec import MirrorSpec

# Requests on a dead connection wait for the agent's decision, because md fails a leg at the first I/O error.
_DEAD_CONNECTION_TIMEOUT_S = 24 * 3_600
_DEAD_POLL_INTERVAL_S = 0.005
_MIN_REQUEST_TIMEOUT_S = 1  # The kernel takes whole seconds.
_PROBE_BYTES = 4_096
_FAIL_WAIT_S = 0.05
# At a disconnect, an async relay has this long to answer the remaining requests before it is killed.
_RELAY_GRACE_S, _RELAY_POLL_INTERVAL_S = 0.5, 0.05
_IN_SYNC_RELAY_GRACE_S = 5.0


def former_peers(spec: MirrorSpec) -> list[str]:
    """Return the nodes that have left the hierarchy but still have an NBD device of this mirror."""
    prefix = spec.identifier("")
    connected = {name.removeprefix(prefix) for name in devices.identifiers() if name.startswith(prefix)}
    return sorted(connected.difference(spec.peers))


def request_timeout_s(spec: MirrorSpec) -> int:
    """Return how long the kernel waits for a synchronous target's reply before it drops the connection."""
    return max(_MIN_REQUEST_TIMEOUT_S, spec.dead_after_ms // 2_000)


class Link:
    """Manages the NBD device and the network connection from the source to one target's disk server."""

    def __init__(
        self, spec: MirrorSpec, node: str, relays: RelayLauncher, unsent: UnsentWrites | None = None
    ) -> None:
        """Create the link without connecting. Connections that use TLS or async mode go through `relays`.

        `unsent` tracks the mirror's async relays, if it can have any.
        """
        self._unsent = unsent
        self.node, self._spec, self._relays = node, spec, relays
        self._addresses = spec.peers.get(node, ())  # a former peer has none
        self._path_index = spec.preferred_path
        self._repeats_address = False  # The last address worked, but the kernel did not take its socket.
        self._identifier = spec.identifier(node)
        self.index: int | None = None  # The index of the NBD device, or None if there is no device.
        self.dead = False  # the kernel has lost the connection
        self.is_replacing = False  # The connection is being closed on purpose, so `dead` is no failure.
        # The directory in which the next async relay records its unsent writes.
        self.async_directory: Path | None = None
        self._has_used_tls = False  # The target has used TLS, so cleartext is never tried again.
        self._is_direct_denied = False  # SELinux allows cleartext connections only through a relay.
        # Whether every dead-link event since the device was connected has been received. If not, the
        # connection may be dead although `dead` is False.
        self.events_complete = False

    @property
    def device(self) -> str:
        """Return the name of the leg's NBD device, such as "nbd0", or "" if there is none."""
        return "" if self.index is None else f"nbd{self.index}"

    @property
    def address(self) -> str:
        """Return the target's address that is in use or was tried last."""
        return self._addresses[self._path_index]

    @property
    def preferred_address(self) -> str:
        """Return the target's address on the comm path that is configured for replication."""
        return self._addresses[self._spec.preferred_path]

    def find_device(self) -> None:
        """Look up the leg's NBD device by its identifier, and update `index` and `dead`. Raises NbdError."""
        index = devices.find(self._identifier)
        if index != self.index:
            connected = sockets.connected(self._addresses, self._spec.port)
            # The connection may have died while no agent was listening for events. The I/O counters do not
            # show requests that wait on a dead connection, so the TCP socket is checked instead.
            self.index, self.dead, self.events_complete = (
                index,
                index is not None and connected is None,
                False,
            )
            self._path_index = self._addresses.index(connected) if connected else self._path_index

    async def open(self, *, timeout_s: float) -> Session:
        """Open an NBD session with the target.

        The replication comm path is tried first, then the others by priority. `timeout_s` applies to each
        address. Raises NbdError.
        """
        order = sorted(
            range(len(self._addresses)), key=lambda path_index: path_index != self._spec.preferred_path
        )
        for path_index in order:
            try:
                return await self._open(path_index, timeout_s)
            except NbdError:
                if path_index == order[-1]:
                    raise
        raise NbdError(self.node, "cannot replicate to the target node: no address is known for it")

    async def open_next_address(self, *, timeout_s: float) -> Session:
        """Open an NBD session over the target's next address, unless the last one is known to work."""
        step = 0 if self._repeats_address else 1
        return await self._open((self._path_index + step) % len(self._addresses), timeout_s)

    async def open_address(self, address: str, *, timeout_s: float) -> Session:
        """Open an NBD session over one of the target's addresses. Raises NbdError."""
        return await self._open(self._addresses.index(address), timeout_s)

    async def is_reachable(self, *, timeout_s: float, preferred_only: bool = False) -> bool:
        """Return whether the disk server sends its greeting. This needs no relay and displaces no client."""
        paths = [self._spec.preferred_path] if preferred_only else range(len(self._addresses))
        for path_index in paths:
            address, own = self._addresses[path_index], self._spec.own_addresses[path_index:]
            with suppress(NbdError, OSError):
                wire = create_client_wire(address, self._spec.port, self._spec.tag, timeout_s)
                async with wire.step():
                    await wire.connect(address, self._spec.port, own[0] if own else None)
                    await greet(wire)
                wire.close()
                return True
        return False

    async def connect(self, session: Session) -> None:
        """Hand the session's socket to the kernel, which creates the leg's NBD device."""
        size_bytes, flags = session.size_bytes, session.flags
        with self._detach_socket(session) as sock:
            self.index = await devices.connect(
                sock,
                size_bytes,
                flags,
                identifier=self._identifier,
                # The kernel resends a request from a dead connection only after this timeout has expired.
                request_timeout_s=request_timeout_s(self._spec),
                dead_connection_timeout_s=_DEAD_CONNECTION_TIMEOUT_S,
            )
        self.dead, self.events_complete = False, True
        if self.async_directory:
            await self.apply_timeouts()

    async def reconnect(self, session: Session) -> None:
        """Replace the NBD device's dead connection with `session`, so that waiting requests continue.

        Raises NbdError.
        """
        assert self.index is not None
        with self._detach_socket(session) as sock:
            # The flags are set first: the new connection may die immediately, and a concurrent poll must not
            # blame it for the stall of the old one.
            self.dead, self.events_complete = False, True
            try:
                await devices.reconfigure(self.index, sock, identifier=self._identifier)
            except NbdError as error:
                self._repeats_address = error.errno == errno.EALREADY
                self.dead, self.events_complete = self.dead or not self._repeats_address, False
                raise
            except asyncio.CancelledError:
                self.events_complete = False  # The kernel may not have taken the socket.
                raise

    async def apply_timeouts(self, *, going_down: bool = False) -> None:
        """Give the device the timeouts of a connection to the target. Raises NbdError.

        A target that is `going_down` gets the shortest request timeout. Its network may stop without closing
        the connection, which then counts as dead only after a request has timed out.
        """
        assert self.index is not None
        await devices.set_timeouts(
            self.index,
            identifier=self._identifier,
            request_s=_MIN_REQUEST_TIMEOUT_S if going_down else request_timeout_s(self._spec),
            dead_connection_s=_DEAD_CONNECTION_TIMEOUT_S,
            # An async relay delays replies on purpose, so the agent decides when its target has stalled.
            drops_connection=self._spec.mode == "sync",
        )

    @contextmanager
    def replacing(self) -> Iterator[None]:
        """Mark the block in which the caller ends the working connection and calls `replace`."""
        self.is_replacing, path_index = True, self._path_index
        try:
            yield
        except BaseException:
            self._path_index = path_index  # The old connection may still work.
            raise
        finally:
            self.is_replacing = False

    async def wait_until_dead(self) -> None:
        """Wait, without a timeout, for the kernel's event, which must not be taken for a later failure."""
        while not self.dead:  # noqa: ASYNC110 (`Source` sets a plain attribute)
            await asyncio.sleep(_DEAD_POLL_INTERVAL_S)

    async def replace(self, session: Session) -> None:
        """Continue with `session` after a planned end of the connection, and adopt the disk's size.

        Raises NbdError.
        """
        assert self.index is not None
        # `devices.reconfigure` needs a request timeout to detect that the kernel has taken the socket.
        await devices.set_timeouts(
            self.index,
            identifier=self._identifier,
            request_s=request_timeout_s(self._spec),
            dead_connection_s=_DEAD_CONNECTION_TIMEOUT_S,
        )
        await self.reconnect(session)
        await self.apply_timeouts()
        await devices.grow(self.index, session.size_bytes, identifier=self._identifier)

    async def disconnect(self, *, in_sync: bool = False) -> None:
        """Disconnect the leg's NBD device, if there is one. Its waiting requests fail.

        Set `in_sync` if the replica may take over next and needs its relay's backlog. That relay is killed
        only after it has blocked the disconnect for several seconds.
        """
        self.find_device()
        if self.index is not None:
            index, grace_s = self.index, _IN_SYNC_RELAY_GRACE_S if in_sync else _RELAY_GRACE_S
            if not in_sync:  # This comes first, because a blocked disconnect blocks all other NBD commands.
                await self._kill_blocking_relay()
            disconnecting = asyncio.ensure_future(devices.disconnect(index))
            try:
                while not (await asyncio.wait({disconnecting}, timeout=grace_s))[0]:
                    await self._kill_blocking_relay()  # md may have sent another request meanwhile.
                await disconnecting
            finally:
                disconnecting.cancel()

    async def _kill_blocking_relay(self) -> None:
        """Kill the async relay if it leaves requests unanswered. Any other relay may deliver its backlog."""
        if self._unsent is None or (self._spec.mode == "sync" and self.node not in self._unsent):
            return
        for _ in range(round(_RELAY_GRACE_S / _RELAY_POLL_INTERVAL_S)):
            if not self.io_counters().in_flight:
                return
            await asyncio.sleep(_RELAY_POLL_INTERVAL_S)
        await self._unsent.abandon(self.node)

    def probe(self) -> None:
        """Read one block through the kernel's device, and block until the target answers. Raises OSError.

        A flush would prove nothing, because the kernel sends none to a synchronous target.
        """
        read_direct(Path("/dev") / self.device, 0, _PROBE_BYTES)

    async def responds(self, *, timeout_s: float) -> bool:
        """Return whether the leg has a device through which the target answers a read in time.

        After False, the read stays pending until it is answered or the device is disconnected.
        Raises NbdError.
        """
        self.find_device()
        if self.index is None:
            return False
        try:
            await BlockingRunner(f"the leg of {self.node}", timeout_s=timeout_s).run(self.probe)
        except OSError:
            return False
        return True

    def io_counters(self) -> IoCounters:
        """Return the current I/O counters of the leg's NBD device."""
        return read_io_counters(self.device)

    async def _open(self, path_index: int, timeout_s: float) -> Session:
        self._path_index, self._repeats_address = path_index, False
        if not self._relays.requires_tls() and not self._has_used_tls:
            try:
                return await self._negotiate(timeout_s, use_tls=False)
            except NbdError as error:
                if error.errno != errno.ENOKEY:  # ENOKEY means that the target already requires TLS.
                    raise
        session = await self._negotiate(timeout_s, use_tls=True)
        self._has_used_tls = True
        return session

    async def _negotiate(self, timeout_s: float, *, use_tls: bool) -> Session:
        # The source address must belong to the same comm path as the target's address.
        spec, own = self._spec, self._spec.own_addresses[self._path_index : self._path_index + 1]
        local = own[0] if own else None
        if spec.mode == "sync" and not use_tls and not self._is_direct_denied:
            try:
                session = await negotiate(self.address, spec.port, spec.tag, timeout_s=timeout_s, local=local)
                return self._require_same_mode(session)
            except NbdError as error:
                # A policy that confines the kernel, like that of RHEL 10, denies a TCP connection to a socket
                # with the kernel's label. A relay's own TCP socket has the agent's label.
                self._is_direct_denied = error.errno == errno.EACCES and selinux.is_enabled()
                if not self._is_direct_denied:
                    raise
        session = await self._relays.open(
            self.address,
            spec.port,
            spec.tag,
            timeout_s=timeout_s,
            user_timeout_ms=self._user_timeout_ms,
            local=local,
            async_directory=self.async_directory,
            use_tls=use_tls,
        )
        return self._require_same_mode(session)

    def _require_same_mode(self, session: Session) -> Session:
        mode = session.description.partition(" ")[0]
        if mode != self._spec.mode:
            session.close()
            reason = f"the target uses mode {mode or 'unknown'}, but the source uses mode {self._spec.mode}"
            raise NbdError(self.node, f"{reason}. Configure the same `mode` on both nodes")
        return session

    @property
    def _user_timeout_ms(self) -> int:
        """Return the TCP user timeout, which detects a dead peer early enough to try another address."""
        return max(500, self._spec.dead_after_ms * 2 // 5)

    def _detach_socket(self, session: Session) -> socket.socket:
        return session.detach(user_timeout_ms=self._user_timeout_ms)


async def fail_leg(array: Array, link: Link) -> None:
    """Fail a leg in md and disconnect it, so that its waiting requests continue with the other legs."""
    failing = asyncio.ensure_future(array.fail(link.device))
    try:
        await asyncio.wait({failing}, timeout=_FAIL_WAIT_S)  # md may block until the pending requests fail.
        await link.disconnect()
        await failing
    finally:
        failing.cancel()
