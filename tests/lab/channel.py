"""The host side of a guest's control channel, which multiplexes requests, responses and process output."""

import itertools
import json
import queue
import socket
import struct
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

CONNECT_TIMEOUT_S = 20.0
SEND_TIMEOUT_S = 10
Message = dict[str, Any]


class GuestUnresponsiveError(Exception):
    """The guest is powered off, or did not respond on its control channel before the timeout."""


def listen(path: Path) -> socket.socket:
    """Return a listening Unix socket at `path`, to which the guest's hypervisor process will connect."""
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(path))
    listener.listen(1)
    listener.settimeout(CONNECT_TIMEOUT_S)
    return listener


class Channel:
    """The control connection to a guest for one boot. It ends when the guest's hypervisor process exits.

    Responses are matched to requests by id. Messages without an id are passed to `on_message`.
    """

    def __init__(self, name: str, listener: socket.socket, on_message: Callable[[Message], None]) -> None:
        self._name, self._on_message = name, on_message
        self._socket, _ = listener.accept()
        self._socket.settimeout(None)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("ll", SEND_TIMEOUT_S, 0))
        self._numbers = itertools.count(1)
        self._sending = threading.Lock()
        self._lock = threading.Lock()  # Protects `_waiting` and `_closed`.
        self._waiting: dict[int, queue.Queue[Message]] = {}
        self._closed = False
        self._thread = threading.Thread(target=self._read, name=f"{name}: channel", daemon=True)
        self._thread.start()

    def request(self, action: str, timeout_s: float, **fields: Any) -> Message:
        """Send a request to the guest's control server (`tests.lab.inside`) and return its response.

        Raise GuestUnresponsiveError if the guest is off or does not respond within `timeout_s` seconds.
        """
        number, responses = next(self._numbers), queue.Queue[Message](1)
        line = json.dumps({"id": number, "do": action, **fields}) + "\n"
        with self._lock:
            if self._closed:
                raise GuestUnresponsiveError(f"{self._name} is off")
            self._waiting[number] = responses
        try:
            self._send(line.encode())
            response = responses.get(timeout=timeout_s)
        except BlockingIOError, queue.Empty:
            raise GuestUnresponsiveError(
                f"{self._name} did not respond to a {action} request within {timeout_s:g} s"
            ) from None
        finally:
            with self._lock:
                self._waiting.pop(number, None)
        if not response:
            raise GuestUnresponsiveError(f"{self._name} powered off before it responded")
        return response

    def close(self) -> None:
        """Close the connection, which makes all pending requests fail."""
        self._socket.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._socket.close()

    def _send(self, line: bytes) -> None:
        try:
            with self._sending:
                self._socket.sendall(line)
        except BrokenPipeError, ConnectionResetError:
            return  # The guest has exited. The reader thread fails all pending requests.

    def _read(self) -> None:
        partial_line = b""
        while data := self._receive():
            *lines, partial_line = (partial_line + data).split(b"\n")
            for line in lines:
                self._dispatch(json.loads(line))
        with self._lock:
            self._closed = True
            for responses in self._waiting.values():
                responses.put_nowait({})

    def _receive(self) -> bytes:
        try:
            return self._socket.recv(65536)
        except ConnectionError:
            return b""

    def _dispatch(self, message: Message) -> None:
        if "id" not in message:
            self._on_message(message)
            return
        with self._lock:
            waiting = self._waiting.get(message.pop("id"))
        if waiting is not None:  # Otherwise the request has already timed out.
            waiting.put_nowait(message)
