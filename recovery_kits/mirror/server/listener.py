"""The program that exports one leg: `python -I -S listener.py DIRECTORY EXPORT`, with the export in JSON.

The program exits with 0 once it listens, and continues as a daemon in a session of its own. Agents of every
release find it by this command line. It needs only the standard library and imports everything before it
serves a client, so a package upgrade does not affect a running server.

Invariants:
- While any process of the server exists, the device is open with O_EXCL, so the kernel refuses to mount it
  or to assemble an array from it.
"""

import json
import os
import socket
import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

from recovery_kits.mirror.server import identity
from recovery_kits.mirror.server.export import Export, write_peers

__all__ = ["Export", "main"]

_BACKLOG = 16


def main(directory: Path, export: Export) -> None:
    """Start the disk server as a daemon, or exit with the reason on stderr."""
    identity.set_process_name(identity.LISTENER_NAME)
    listeners = [_listen(address, export.port) for address in export.listen]
    _claim(export.device)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_peers(directory, export.peers)
    if os.fork():
        return
    os.setsid()
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in (0, 1, 2):
        os.dup2(null, descriptor)
    # On a busy host, importing asyncio and ssl takes longer than the agent waits for the start.
    # Clients wait in the backlog meanwhile.
    from recovery_kits.mirror.server.acceptor import Acceptor  # noqa: PLC0415

    Acceptor(export, directory).run(listeners)


def _claim(device: str) -> None:
    """Open the device exclusively for the lifetime of this process and its children."""
    try:
        os.open(device, os.O_RDONLY | os.O_EXCL | os.O_CLOEXEC)
    except OSError as error:
        sys.exit(f"{device}: {os.strerror(error.errno or 0)}")


def _listen(address: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        listener = socket.create_server((address, port), family=family, backlog=_BACKLOG)
    except OSError as error:
        sys.exit(f"{address} port {port}: {os.strerror(error.errno or 0)}")
    # Connections inherit these options, so the connection of a dead source ends after two minutes.
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in ((socket.TCP_KEEPIDLE, 60), (socket.TCP_KEEPINTVL, 10), (socket.TCP_KEEPCNT, 6)):
        listener.setsockopt(socket.IPPROTO_TCP, option, value)
    listener.setblocking(False)
    return listener


if __name__ == "__main__":
    main(Path(sys.argv[1]), Export(**json.loads(sys.argv[2])))
