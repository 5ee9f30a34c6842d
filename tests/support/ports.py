"""Ports for the servers that tests start."""

from __future__ import annotations

import os
import socket
from itertools import count

FIRST = 12_000
WORKERS, EACH = 10, 2_000  # all below 32768, from where the kernel takes ports for clients

_WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % WORKERS
_numbers = count(os.getpid())


def free_port(in_a_row: int = 1) -> int:
    """One that nobody has on any address, TCP or UDP, and that no other test is given meanwhile.

    One of the kernel's choice may be some client's before the server that it is meant for has it.
    `in_a_row`: the first of so many.
    """
    for _ in range(EACH):
        ports = [FIRST + _WORKER * EACH + next(_numbers) % EACH for _ in range(in_a_row)]
        if ports[-1] - ports[0] == in_a_row - 1 and all(map(_is_free, ports)):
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
