"""Allocates ports for the servers that tests start."""

import fcntl
import os
import socket
import struct
from itertools import count

FIRST_PORT = 12_000
WORKERS, PORTS_PER_WORKER = 10, 2_000  # All ports are below 32768, where the ephemeral range starts.

_WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % WORKERS
_numbers = count(os.getpid())


def free_port(consecutive: int = 1) -> int:
    """Return a port that is free for TCP and UDP on all addresses, from this pytest worker's own range.

    An ephemeral port would be unsafe, because a client could take it before the server binds it. If
    `consecutive` is greater than 1, return the first of that many consecutive free ports.
    """
    for _ in range(PORTS_PER_WORKER):
        ports = [
            FIRST_PORT + _WORKER * PORTS_PER_WORKER + next(_numbers) % PORTS_PER_WORKER
            for _ in range(consecutive)
        ]
        if ports[-1] - ports[0] == consecutive - 1 and all(map(_is_free, ports)):
            return ports[0]
    raise AssertionError("no port is free")


def _is_free(port: int) -> bool:
    with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
        try:
            tcp.bind(("", port))
            udp.bind(("", port))
        except OSError:
            return False
        return True


def enable_loopback() -> None:
    """Bring the loopback interface up if it is down, as it is under `unshare --net`."""
    get_flags, set_flags, up = 0x8913, 0x8914, 1  # SIOCGIFFLAGS, SIOCSIFFLAGS, IFF_UP
    ifreq = struct.Struct("16sH22x")
    with socket.socket() as control:
        _, flags = ifreq.unpack(fcntl.ioctl(control, get_flags, ifreq.pack(b"lo", 0)))
        if not flags & up:
            fcntl.ioctl(control, set_flags, ifreq.pack(b"lo", flags | up))
