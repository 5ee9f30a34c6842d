"""A server for `tests.machines.records` that costs a guest little: `recorder.py FILE PORT`.

It answers a record when that is on the disk.
"""

import os
import socket
import sys
from contextlib import suppress

LIMIT_S = 5.0  # for a client to say its record


def serve(path: str, port: int) -> None:
    """One client after the other."""
    file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_SYNC)
    with socket.create_server(("", port)) as listener:
        while True:
            client, _ = listener.accept()
            client.settimeout(LIMIT_S)
            with client, suppress(ConnectionError, TimeoutError):  # it has given up, and comes again
                os.write(file, client.recv(64))
                client.sendall(b"ok \n")


if __name__ == "__main__":
    serve(sys.argv[1], int(sys.argv[2]))
