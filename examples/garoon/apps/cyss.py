"""cyss: a scheduler whose only job writes a timestamp (a tick) to cyde every second.

`cyss.py PORT LOCK` daemonizes once its first tick is stored (see background.py), and exits when cyde fails to
store a tick. Only the standard library is used.
"""

from __future__ import annotations

import socket
import sys
import time

from background import detach

TICK_INTERVAL_S = 1.0
RESPONSE_TIMEOUT_S = 5.0


def tick(port: int) -> None:
    """Store one tick. Raise OSError if cyde does not acknowledge it."""
    with socket.create_connection(("127.0.0.1", port), RESPONSE_TIMEOUT_S) as engine:
        engine.sendall(b"cyss tick %.3f\n" % time.time())
        if not engine.recv(64).startswith(b"ok "):
            raise ConnectionError("cyde did not store the tick")


def main(port: str, lock: str) -> None:
    """Store the first tick, then daemonize and store one every second."""
    tick(int(port))
    detach(lock)
    while True:
        time.sleep(TICK_INTERVAL_S)
        tick(int(port))


if __name__ == "__main__":
    main(*sys.argv[1:])
