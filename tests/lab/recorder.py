"""A lightweight server for the client in `tests.machines.records`, run in a guest: `recorder.py FILE PORT`.

It acknowledges each record only after the record is durable on disk.
"""

from __future__ import annotations

import os
import socket
import sys
from contextlib import suppress

CLIENT_TIMEOUT_S = 5.0  # Time that a client has to send its record.


def serve(path: str, port: int) -> None:
    """Accept clients one at a time, append each client's record to `path` with O_SYNC, and acknowledge it."""
    file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_SYNC)
    with socket.create_server(("", port)) as listener:
        while True:
            client, _ = listener.accept()
            client.settimeout(CLIENT_TIMEOUT_S)
            with client, suppress(ConnectionError, TimeoutError):  # The client has given up and will retry.
                os.write(file, client.recv(64))
                client.sendall(b"ok \n")


if __name__ == "__main__":
    serve(sys.argv[1], int(sys.argv[2]))
