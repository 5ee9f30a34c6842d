"""Blocking TCP connections that a worker thread uses and that the event loop aborts at an overall deadline.

A socket timeout applies to each read separately, so a server that sends an occasional byte could otherwise
occupy the thread forever.
"""

import socket
import ssl
import threading
import time
from collections.abc import Callable
from pathlib import Path

from agent.system.blocking import BlockingRunner
from agent.system.files.pem import openssl_path


class AbortableConnection:
    """A TCP connection with a deadline. A worker thread calls `open`, and any thread may call `abort` at any
    time.
    """

    def __init__(self, timeout_s: float) -> None:
        self._deadline = time.monotonic() + timeout_s
        self._lock = threading.Lock()
        # This is a duplicate of the socket, because the original's descriptor may be closed and reused.
        self._handle: socket.socket | None = None
        self._aborted = False

    def open(self, host: str, port: int, context: ssl.SSLContext | None = None) -> socket.socket:
        """Connect, perform a TLS handshake if `context` is given, and return the socket, which the caller
        must close. A further call replaces the previous connection, and has the same deadline.

        Raise OSError on failure.
        """
        remaining_s = max(self._deadline - time.monotonic(), 0.001)
        try:
            sock = socket.create_connection((host, port), timeout=remaining_s)
        except UnicodeError:  # The IDNA codec rejects an empty or overlong label.
            raise OSError("the host name is invalid") from None
        try:
            with self._lock:
                if self._aborted:
                    raise TimeoutError("the connection attempt timed out")
                if self._handle is not None:
                    self._handle.close()
                self._handle = sock.dup()
            return context.wrap_socket(sock, server_hostname=host) if context else sock
        except OSError:
            sock.close()
            raise

    def abort(self) -> None:
        """Shut down the connection, so that pending and future reads and writes fail immediately."""
        with self._lock:
            self._aborted, handle, self._handle = True, self._handle, None
        if handle is not None:
            with handle:
                try:
                    handle.shutdown(socket.SHUT_RDWR)
                except OSError:
                    return  # The server has already closed the connection.


async def run_with_connection[T](
    threads: BlockingRunner, timeout_s: float, work: Callable[[AbortableConnection], T]
) -> T:
    """Run `work` with a new connection object in a worker thread, and return its result or raise its
    exception.

    Raise TimeoutError (an OSError) on timeout. The connection is always aborted afterwards, which unblocks
    the thread.
    """
    connection = AbortableConnection(timeout_s)
    try:
        return await threads.run(lambda: work(connection))
    finally:
        connection.abort()


def tls_context(ca_file: Path | None) -> ssl.SSLContext:
    """Return a TLS context that verifies the server's certificate and host name, using `ca_file` or the
    system's CAs.

    The function performs blocking disk I/O and raises OSError on failure.
    """
    if ca_file is None:
        context = ssl.create_default_context()
    else:
        with openssl_path(ca_file) as path:
            context = ssl.create_default_context(cafile=path)
    # The strict mode rejects a private CA without a key usage, which is what `openssl req -x509` creates.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def describe_connection_error(error: OSError) -> str:
    """Return a human-readable description of a connection error."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the server's certificate is not trusted: {error.verify_message}"
    return error.strerror or str(error) or type(error).__name__
