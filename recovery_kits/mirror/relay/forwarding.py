"""Forwards bytes in both directions between two sockets, either of which may use TLS.

One thread polls the sockets directly. asyncio's streams copy each byte several times and take two to three
times as long, and that delay would be added to every write to the mirror.
"""

from __future__ import annotations

import select
import socket
import ssl

# The maximum size of a TLS record. A smaller read would leave data in the TLS layer, invisible to `poll`.
_RECORD_BYTES = 1 << 14
_BUFFER_BYTES = 4 * _RECORD_BYTES
_CLOSED_EVENTS = (
    select.POLLHUP | select.POLLERR
)  # `poll` reports these events even if they were not requested.


def forward(local: socket.socket, remote: socket.socket) -> socket.socket:
    """Forward bytes in both directions until a connection closes or fails, and return that socket."""
    for sock in (local, remote):
        sock.setblocking(False)
    directions = _Direction(local, remote), _Direction(remote, local)
    try:
        while True:
            _wait({local: 0, remote: 0}, *(direction.advance() for direction in directions))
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
        """Fill the buffer with the data that is available on the source, and return the number of bytes.

        If an error or the end of the stream follows some data, return the data. The next call then sees the
        condition again.
        """
        count = 0
        while _BUFFER_BYTES - count >= _RECORD_BYTES:
            try:
                received = self._source.recv_into(self._buffer[count:])
            except OSError:
                if count:
                    break
                raise
            if not received and not count:
                raise _ConnectionClosedError(self._source)
            if not received:
                break
            count += received
        return count


def _wait(events: dict[socket.socket, int], *waits: tuple[socket.socket, int]) -> None:
    """Block until one of the `waits`, each a socket and a poll event, is ready.

    Raises `_ConnectionClosedError` if a socket that is not being read has hung up or failed. Its unread data
    is discarded.
    """
    poll = select.poll()
    for sock, event in waits:
        events[sock] |= event
    for sock, wanted in events.items():
        poll.register(sock, wanted)
    ready = dict(poll.poll())
    for sock, wanted in events.items():
        if ready.get(sock.fileno(), 0) & _CLOSED_EVENTS and not wanted & select.POLLIN:
            raise _ConnectionClosedError(sock)
