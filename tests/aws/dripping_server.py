"""A server that sends its response slowly."""

import socket
import threading
from contextlib import closing, suppress


class DrippingServer:
    """A TCP server that sends a fixed response on each connection, one byte every `every_s` seconds.

    Use it as a context manager.
    """

    def __init__(self, response: bytes, every_s: float) -> None:
        self._response, self._every_s, self._stop = response, every_s, threading.Event()
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=64)
        self._threads = [threading.Thread(target=self._accept)]
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"

    def __enter__(self) -> DrippingServer:
        self._threads[0].start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._listener.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join()
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):  # `accept` fails once the listener is shut down.
            while True:
                connection, _ = self._listener.accept()
                self._threads.append(threading.Thread(target=self._drip, args=(connection,)))
                self._threads[-1].start()

    def _drip(self, connection: socket.socket) -> None:
        with closing(connection), suppress(OSError):
            connection.recv(65_536)
            for byte in self._response:
                if self._stop.wait(self._every_s):
                    return
                connection.send(bytes([byte]))
