"""A client that measures outages: `python -m agent.mock.hosts.probe ADDRESS PORT`.

It connects repeatedly, and prints the monotonic time of each success. With the port 0, it tests only that a
host has the address, for which a refused connection is a success.
"""

import socket
import sys
import time
from contextlib import suppress

INTERVAL_S = 0.05
_TIMEOUT_S = 0.1
_DISCARD_PORT = 9


def is_reachable(address: str, port: int) -> bool:
    """Return whether a connection succeeds or, for the port 0, whether the address responds at all."""
    with suppress(OSError):
        try:
            socket.create_connection((address, port or _DISCARD_PORT), _TIMEOUT_S).close()
        except ConnectionRefusedError:
            return port == 0
        return True
    return False


def main(address: str, port: int) -> None:
    """Probe until the process is killed."""
    while True:
        if is_reachable(address, port):
            print(f"{time.monotonic():.3f}", flush=True)  # noqa: T201 (the demo reads this output)
        time.sleep(INTERVAL_S)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
