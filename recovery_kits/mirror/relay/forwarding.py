"""Forwards bytes in both directions between two sockets, either of which may use TLS.

One thread polls the sockets directly. asyncio's streams copy each byte several times and take two to three
times as long, and that delay would be added to every write to the mirror. TCP_CORK is not used: it saves
little, and can double the CPU time of large writes if the congestion control paces packets, as BBR does.
"""

import select
import socket
import ssl

# The maximum size of a TLS record. A smaller read would leave data in the TLS layer, invisible to `poll`.
_RECORD_BYTES = 1 << 14
_BUFFER_BYTES = 16 * _RECORD_BYTES
# `poll` reports these events even if they were not requested.
_CLOSED_EVENTS = select.POLLHUP | select.POLLERR | select.POLLNVAL


def forward(local: socket.socket, remote: socket.socket) -> socket.socket:
    """Forward bytes in both directions until a connection closes or fails, and return that socket.

    If a socket hangs up while it is not being read, its unread data is discarded.
    """
    for sock in (local, remote):
        sock.setblocking(False)
    directions = _Direction(local, remote), _Direction(remote, local)
    try:
        waits = {direction: direction.advance() for direction in directions}
        while True:
            _advance_until_waits_change((local, remote), waits)
    except _ConnectionClosedError as closed:
        return closed.sock


class _ConnectionClosedError(Exception):
    """Raised to stop forwarding when the connection of `sock` has closed or failed."""

    def __init__(self, sock: socket.socket) -> None:
        super().__init__()
        self.sock = sock


class _Direction:
    """One direction of forwarding, from a source socket through a buffer to a sink socket."""

    def __init__(self, source: socket.socket, sink: socket.socket) -> None:
        self._source, self._sink = source, sink
        self._buffer = memoryview(bytearray(_BUFFER_BYTES))
        self._unsent = self._buffer[:0]  # Data that has been received but not yet sent to the sink.

    def advance(self) -> tuple[socket.socket, int]:
        """Forward at most one buffer without blocking, and return the socket and event to poll next.

        The limit of one buffer keeps this direction from starving the other one.
        """
        sock = self._sink if self._unsent else self._source
        try:
            if not self._unsent:
                self._unsent = self._buffer[: self._receive()]
                sock = self._sink
            while self._unsent:
                self._unsent = self._unsent[sock.send(self._unsent) :]
        except ssl.SSLWantReadError:
            return sock, select.POLLIN
        except ssl.SSLWantWriteError:
            return sock, select.POLLOUT
        except BlockingIOError:
            return sock, select.POLLOUT if sock is self._sink else select.POLLIN
        except OSError as error:
            raise _ConnectionClosedError(sock) from error
        return self._source, select.POLLIN

    def _receive(self) -> int:
        """Read once from the source, and return the number of bytes.

        A second read would usually find nothing, and its exception costs more than the next `poll`.
        """
        if not (count := self._source.recv_into(self._buffer)):
            raise _ConnectionClosedError(self._source)
        return count


def _advance_until_waits_change(
    sockets: tuple[socket.socket, ...], waits: dict[_Direction, tuple[socket.socket, int]]
) -> None:
    """Advance each direction whose socket and poll event in `waits` are ready, and update `waits`.

    One poll object serves until a direction waits for another event. Raises `_ConnectionClosedError`.
    """
    poll, registered, wanted = select.poll(), waits.copy(), dict.fromkeys(sockets, 0)
    for sock, event in waits.values():
        wanted[sock] |= event
    for sock, events in wanted.items():
        poll.register(sock, events)
    by_descriptor = {sock.fileno(): sock for sock in sockets}
    while waits == registered:
        for descriptor, events in poll.poll():
            ready = by_descriptor[descriptor]
            if events & _CLOSED_EVENTS and not wanted[ready] & select.POLLIN:
                raise _ConnectionClosedError(ready)
            for direction, (sock, event) in registered.items():
                if sock is ready and events & (event | _CLOSED_EVENTS):
                    waits[direction] = direction.advance()
