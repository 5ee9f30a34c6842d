"""Connects, reconnects and disconnects the kernel's NBD devices over netlink, and reports dead connections.

This needs root (CAP_SYS_ADMIN in the initial user namespace), Linux 5.14 or newer, and the nbd module. The
module is loaded with nbds_max=0, so that devices are created on demand.

The kernel's interface has these properties:
- Every device gets an identifier, by which a restarted agent finds the device again (`find`).
- The kernel accepts a new socket only after it has noticed that the old one is dead (`DeadLinkListener`).
- `is_connected` is true while the device is configured or held open, even if its socket is dead.
- A device that md holds open keeps its identifier after `disconnect`, until md closes it.

Every netlink request runs in a worker thread, because a request that hangs in the kernel blocks the others.

Source: include/uapi/linux/nbd-netlink.h, drivers/block/nbd.c.
"""

import asyncio
import errno
import os
import socket
from collections.abc import Callable
from pathlib import Path
from types import TracebackType

from agent.system.blocking import BlockingRunner
from recovery_kits.linux.exhaustion import list_matching
from recovery_kits.mirror.nbd import genetlink
from recovery_kits.mirror.nbd.genetlink import Message, attribute, nested, u32, u64
from recovery_kits.mirror.nbd.protocol import Flag, NbdError

_FAMILY, _EVENTS = "nbd", "nbd_mc_group"
_CONNECT, _DISCONNECT, _RECONFIGURE, _LINK_DEAD = 1, 2, 3, 4
_INDEX, _SIZE_BYTES, _BLOCK_SIZE_BYTES, _TIMEOUT_S, _SERVER_FLAGS = 1, 2, 3, 4, 5
_SOCKETS, _DEAD_TIMEOUT_S, _IDENTIFIER = 7, 8, 10
_SOCKET, _SOCKET_FD = 1, 1
_USED_FLAGS = Flag.HAS_FLAGS | Flag.READ_ONLY | Flag.FLUSH | Flag.FUA
_TIMEVAL_BYTES = 16
_BLOCK_DEVICES = Path("/sys/block")
_EVENT_BYTES = 65_536
_CHANGE_TIMEOUT_S = 10.0
# asyncio's shared thread pool may be full of calls that wait for the mirror that a request would unblock.
# Each request has a shorter timeout of its own.
_NETLINK = BlockingRunner("the NBD driver", timeout_s=3_600.0, max_pending=256)


async def connect(
    sock: socket.socket,
    size_bytes: int,
    flags: Flag,
    *,
    identifier: str,
    request_timeout_s: int,
    dead_connection_timeout_s: int,
    index: int | None = None,
    block_bytes: int = 512,
    timeout_s: float = 10.0,
) -> int:
    """Create an NBD device from a socket that `Session.detach` returned, and return the device's index.

    If a request gets no reply within `request_timeout_s`, the kernel marks the connection as dead. Requests
    then wait up to `dead_connection_timeout_s` for a new socket before they fail. Without an `index`, the
    kernel picks a free device. The caller closes the socket.

    Raises NbdError. After a timeout the device may still appear, so look for it with `find`.
    """
    assert request_timeout_s > 0, "without a timeout, the kernel detects a dead link after a minute or never"
    payload = b"" if index is None else u32(_INDEX, index)
    payload += u64(_SIZE_BYTES, size_bytes) + u64(_BLOCK_SIZE_BYTES, block_bytes)
    payload += u64(_TIMEOUT_S, request_timeout_s) + u64(_DEAD_TIMEOUT_S, dead_connection_timeout_s)
    payload += u64(_SERVER_FLAGS, flags & _USED_FLAGS) + _identifier_attribute(identifier)
    subject = f"nbd {identifier}: connect"
    replies, _ = await _run_in_thread(timeout_s, subject, lambda: _send_with_socket(_CONNECT, payload, sock))
    return genetlink.as_u32(replies[0].attributes[_INDEX])


async def reconfigure(index: int, sock: socket.socket, *, identifier: str, timeout_s: float = 10.0) -> None:
    """Replace the dead socket of an NBD device, so that its waiting requests continue.

    The caller closes `sock`. Raises NbdError, with EALREADY if the kernel has not yet noticed that the old
    connection is dead.
    """
    subject = f"nbd{index}: reconfigure"
    payload = u32(_INDEX, index) + _identifier_attribute(identifier)
    _, accepted = await _run_in_thread(
        timeout_s, subject, lambda: _send_with_socket(_RECONFIGURE, payload, sock)
    )
    if not accepted:
        raise NbdError(
            subject,
            "cannot reconnect the NBD device yet: the kernel still considers the old connection alive",
            errno.EALREADY,
        )


async def set_timeouts(
    index: int, *, identifier: str, request_s: int, dead_connection_s: int, drops_connection: bool = True
) -> None:
    """Change the timeouts that `connect` describes. Raises NbdError.

    Without `drops_connection`, a late request keeps waiting, but is resent if the socket has been replaced.
    """
    payload = u32(_INDEX, index) + _identifier_attribute(identifier)
    payload += u64(_TIMEOUT_S, request_s if drops_connection else 0) + u64(_DEAD_TIMEOUT_S, dead_connection_s)

    def apply() -> None:
        _send_command(_RECONFIGURE, payload)
        if not drops_connection:
            (_BLOCK_DEVICES / f"nbd{index}/queue/io_timeout").write_text(str(1_000 * request_s))

    await _run_in_thread(_CHANGE_TIMEOUT_S, f"nbd{index}: set the timeouts", apply)


async def grow(index: int, size_bytes: int, *, identifier: str) -> None:
    """Enlarge a connected NBD device to `size_bytes`, unless it is that large already. Raises NbdError."""
    if size_bytes > 512 * int(_first_line(_BLOCK_DEVICES / f"nbd{index}/size") or size_bytes):
        payload = u32(_INDEX, index) + _identifier_attribute(identifier) + u64(_SIZE_BYTES, size_bytes)
        subject = f"nbd{index}: grow"
        await _run_in_thread(_CHANGE_TIMEOUT_S, subject, lambda: _send_command(_RECONFIGURE, payload))


async def disconnect(index: int, *, timeout_s: float = 30.0) -> None:
    """Disconnect an NBD device, which fails its waiting requests.

    The call also succeeds if the device is not connected. Raises NbdError.
    """
    subject = f"nbd{index}: disconnect"
    await _run_in_thread(timeout_s, subject, lambda: _send_command(_DISCONNECT, u32(_INDEX, index)))


def find(identifier: str) -> int | None:
    """Return the index of the NBD device that has this identifier, or None if there is none.

    Raises NbdError if several devices have the identifier.
    """
    indexes = [
        int(device.name.removeprefix("nbd"))
        for device in list_matching(_BLOCK_DEVICES, "nbd*")
        if _first_line(device / "backend") == identifier
    ]
    if len(indexes) > 1:
        raise NbdError(
            f"nbd {identifier}",
            "cannot identify the NBD device: several devices have the "
            f"same backend identifier: {sorted(indexes)}",
        )
    return indexes[0] if indexes else None


def identifiers() -> list[str]:
    """Return the identifiers of all NBD devices that have one."""
    return [
        name for device in list_matching(_BLOCK_DEVICES, "nbd*") if (name := _first_line(device / "backend"))
    ]


class DeadLinkListener:
    """A subscription to the kernel's events about NBD devices whose connection has died.

    Create it with `listen` and use it as a context manager. Only one task may call `next`.
    """

    def __init__(self, sock: socket.socket) -> None:
        self._sock, self._dead_indexes = sock, list[int]()

    @classmethod
    async def listen(cls, *, timeout_s: float = 10.0) -> DeadLinkListener:
        """Subscribe to the kernel's events about dead NBD connections. Raises NbdError."""

        def subscribe() -> socket.socket:
            return genetlink.subscribe(genetlink.get_family(_FAMILY), _EVENTS)

        return cls(await _run_in_thread(timeout_s, "nbd: listen for dead links", subscribe))

    def __enter__(self) -> DeadLinkListener:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._sock.close()

    async def next(self) -> int:
        """Wait, without a timeout, until an NBD connection dies, and return the index of its device.

        Raises NbdError with ENOBUFS if the kernel had to drop events. Any connection may be dead in that
        case.
        """
        while not self._dead_indexes:
            try:
                data = await asyncio.get_running_loop().sock_recv(self._sock, _EVENT_BYTES)
            except OSError as error:
                raise _to_nbd_error("nbd: listen for dead links", error) from error
            for event in genetlink.parse_events(data):
                if event.command == _LINK_DEAD:
                    self._dead_indexes.append(genetlink.as_u32(event.attributes[_INDEX]))
        return self._dead_indexes.pop(0)


async def _run_in_thread[T](timeout_s: float, subject: str, request: Callable[[], T]) -> T:
    """Run a blocking netlink request in a worker thread. Raises NbdError on failure or after `timeout_s`."""
    try:
        async with asyncio.timeout(timeout_s):
            return await _NETLINK.run(request)
    except TimeoutError:
        raise NbdError(
            subject,
            f"the kernel did not respond to an NBD device request within {timeout_s:g} s",
            errno.ETIMEDOUT,
        ) from None
    except OSError as error:
        raise _to_nbd_error(subject, error) from error


def _send_command(command: int, payload: bytes) -> list[Message]:
    return genetlink.send_command(genetlink.get_family(_FAMILY), command, payload)


def _send_with_socket(command: int, payload: bytes, sock: socket.socket) -> tuple[list[Message], bool]:
    """Send a command that passes `sock` to the kernel.

    Return the replies and whether the kernel took the socket. The kernel sets a send timeout (SO_SNDTIMEO) on
    each socket that it takes, which reveals the outcome. The thread works on a duplicate of the socket,
    because a caller that times out closes the original, whose descriptor number could then be reused for
    another file.
    """
    with sock.dup() as duplicate:
        sockets = nested(_SOCKETS, nested(_SOCKET, u32(_SOCKET_FD, duplicate.fileno())))
        replies = _send_command(command, payload + sockets)
        accepted = any(duplicate.getsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, _TIMEVAL_BYTES))
    return replies, accepted


def _identifier_attribute(identifier: str) -> bytes:
    return attribute(_IDENTIFIER, identifier.encode() + b"\0")


def _first_line(file: Path) -> str | None:
    try:
        return file.read_text(errors="replace").rstrip("\n")
    except OSError:  # The device has just been disconnected.
        return None


def _to_nbd_error(subject: str, error: OSError) -> NbdError:
    number = error.errno or 0
    if number == errno.ENOENT:
        return NbdError(subject, "the nbd kernel module is not loaded. Run `modprobe nbd nbds_max=0`", number)
    return NbdError(subject, error.strerror or os.strerror(number), number)
