"""Forward TCP connections from one network namespace to another, like `ssh -L`.

The argument is the descriptor of a socket that listens in another namespace. Each connection is forwarded to
the same address and port in the namespace of this process.
"""

import socket
import sys
from contextlib import suppress
from threading import Thread


def _copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(65_536):
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_WR)


def _forward(client: socket.socket) -> None:
    with client, suppress(OSError), socket.create_connection(client.getsockname()) as server:
        for end in (client, server):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        requests = Thread(target=_copy, args=(client, server))
        requests.start()
        _copy(server, client)
        requests.join()


if __name__ == "__main__":
    listener = socket.socket(fileno=int(sys.argv[1]))
    while True:
        Thread(target=_forward, args=(listener.accept()[0],)).start()
