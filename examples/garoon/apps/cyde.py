"""cyde: a minimal database engine that gives the example a real service to protect.

It appends each line that a client sends to a file, and replies "ok N" once line N is on disk. An empty line
is acknowledged but not stored. Lines that arrive together share one fsync (group commit).

`cyde.py start PORT DATA LOCK` daemonizes when it is ready to serve (see background.py). `cyde.py ping PORT`
succeeds if the engine responds. Only the standard library is used.
"""

from __future__ import annotations

import os
import selectors
import socket
import sys

from background import detach

PING_TIMEOUT_S = 5.0
MAX_LINE_BYTES = 4096  # In bytes. A client that sends more without a newline is disconnected.
MAX_CLIENTS = 1000
BACKLOG = 512


class Engine:
    """A server that appends the lines it receives on one TCP port to one data file."""

    def __init__(self, data: str, port: int) -> None:
        self._file = os.open(data, os.O_CREAT | os.O_RDWR | os.O_APPEND | os.O_CLOEXEC, 0o600)
        self._lines = self._truncate_partial_line()
        self._listener = socket.create_server(("", port), backlog=BACKLOG)
        self._listener.setblocking(False)
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._partial: dict[socket.socket, bytes] = {}  # Each client's incomplete line.

    def serve(self) -> None:
        """Serve clients until the process is terminated."""
        while True:
            batch: list[tuple[socket.socket, bytes]] = []
            for key, _ in self._selector.select():
                client = key.fileobj
                assert isinstance(client, socket.socket)
                if client is self._listener:
                    self._accept()
                else:
                    batch += [(client, line) for line in self._read(client)]
            if batch:
                self._store(batch)

    def _store(self, lines: list[tuple[socket.socket, bytes]]) -> None:
        text = b"".join(line + b"\n" for _, line in lines if line)
        if text:
            if os.write(self._file, text) != len(text):
                # The batch is not acknowledged. A restart truncates the partial line.
                sys.exit("cyde: the disk is full")
            os.fsync(self._file)
        for client, line in lines:
            self._lines += bool(line)
            try:
                client.send(b"ok %d\n" % self._lines)
            except OSError:
                self._drop(client)  # The client has disconnected, but its line remains stored.

    def _accept(self) -> None:
        """Accept all pending connections. Accepting one per fsync would never drain the queue on a slow
        disk.
        """
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return  # No connection is pending, or the client has aborted it.
            if len(self._partial) >= MAX_CLIENTS:
                client.close()
                continue
            client.setblocking(False)
            self._partial[client] = b""
            self._selector.register(client, selectors.EVENT_READ)

    def _read(self, client: socket.socket) -> list[bytes]:
        try:
            received = client.recv(65536)
        except BlockingIOError:
            return []
        except OSError:
            received = b""
        *lines, rest = (self._partial.get(client, b"") + received).split(b"\n")
        if not received or len(rest) > MAX_LINE_BYTES:
            self._drop(client)
        else:
            self._partial[client] = rest
        return lines

    def _drop(self, client: socket.socket) -> None:
        if self._partial.pop(client, None) is not None:
            self._selector.unregister(client)
            client.close()

    def _truncate_partial_line(self) -> int:
        """Truncate a partial, unacknowledged last line left by a crash, and return the number of lines."""
        lines = size = 0
        with os.fdopen(os.dup(self._file), "rb") as file:
            for line in file:
                if line.endswith(b"\n"):
                    lines, size = lines + 1, size + len(line)
        os.ftruncate(self._file, size)
        return lines


def ping(port: int) -> None:
    """Exit with an error unless the engine on this host responds."""
    with socket.create_connection(("127.0.0.1", port), PING_TIMEOUT_S) as engine:
        engine.sendall(b"\n")
        if not engine.recv(64).startswith(b"ok "):
            sys.exit("cyde: unexpected response to ping")


def main(action: str, port: str, data: str = "", lock: str = "") -> None:
    """Ping the engine if `action` is "ping". Otherwise, start the engine."""
    if action == "ping":
        ping(int(port))
        return
    engine = Engine(data, int(port))
    detach(lock)
    engine.serve()


if __name__ == "__main__":
    main(*sys.argv[1:])
