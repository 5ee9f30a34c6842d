"""Carries bytes between two connections, either of which may be inside TLS.

One thread, and the sockets themselves: asyncio's streams copy each byte several times and take two to three
times as long, and every write to the mirror waits for that.
"""

from __future__ import annotations

import select
import socket
import ssl

_RECORD_BYTES = 1 << 14  # of TLS, the most; where less is asked for, `poll` doesn't see what is left of it
_ROOM_BYTES = 4 * _RECORD_BYTES
_OVER = select.POLLHUP | select.POLLERR  # it tells that of a connection in any case


def carry(near: socket.socket, far: socket.socket) -> socket.socket:
    """Both ways, as bytes come, until a connection ends or fails: that one."""
    for sock in (near, far):
        sock.setblocking(False)
    ways = _Way(near, far), _Way(far, near)
    try:
        while True:
            _wait({near: 0, far: 0}, *(way.go_on() for way in ways))
    except _Ended as end:
        return end.sock


class _Ended(Exception):
    """A connection has."""

    def __init__(self, sock: socket.socket) -> None:
        super().__init__()
        self.sock = sock


class _Way:
    """One direction."""

    def __init__(self, source: socket.socket, sink: socket.socket) -> None:
        self._source, self._sink = source, sink
        self._room = memoryview(bytearray(_ROOM_BYTES))
        self._held = self._room[:0]  # the sink hasn't taken it yet

    def go_on(self) -> tuple[socket.socket, int]:
        """One piece further if it can be: the other way has its turn, too. What has to be waited for then."""
        sock = self._sink if self._held else self._source
        try:
            if not self._held:
                self._held = self._room[: self._take()]
                sock = self._sink
            while self._held:
                self._held = self._held[sock.send(self._held) :]
        except ssl.SSLWantReadError:
            return sock, select.POLLIN
        except ssl.SSLWantWriteError:
            return sock, select.POLLOUT
        except BlockingIOError:
            return sock, select.POLLOUT if sock is self._sink else select.POLLIN
        except OSError as error:
            raise _Ended(sock) from error
        return self._source, select.POLLIN

    def _take(self) -> int:
        """As much as has come, and there is room for; an end or an error is met again where something has."""
        count = 0
        while _ROOM_BYTES - count >= _RECORD_BYTES:
            try:
                piece = self._source.recv_into(self._room[count:])
            except OSError:
                if count:
                    break
                raise
            if not piece and not count:
                raise _Ended(self._source)
            if not piece:
                break
            count += piece
        return count


def _wait(events: dict[socket.socket, int], *waits: tuple[socket.socket, int]) -> None:
    """For one of these, or the end of a connection that nobody reads from: what it still has goes nowhere."""
    poll = select.poll()
    for sock, event in waits:
        events[sock] |= event
    for sock, wanted in events.items():
        poll.register(sock, wanted)
    seen = dict(poll.poll())
    for sock, wanted in events.items():
        if seen.get(sock.fileno(), 0) & _OVER and not wanted & select.POLLIN:
            raise _Ended(sock)
