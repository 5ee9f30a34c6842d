"""Checks what an unprivileged user can access on a test node. Arguments: SECONDS AGENT PORT ADDRESSES FILE...

The script tries to access the process with the pid AGENT and each FILE, and prints the attempts that
succeeded as JSON. For SECONDS, it also sends random data to the comm paths' PORT and holds connections to it.
"""

import encodings.idna  # noqa: F401 (sockets need it, and the user nobody may be unable to import it later)
import json
import os
import random
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

NOBODY = 65_534
CONNECTIONS = 200


def attempts(agent: int, files: list[str]) -> Iterator[tuple[str, Callable[[], object]]]:
    yield "its process", lambda: os.kill(agent, signal.SIGSTOP)
    yield "its memory", lambda: os.close(os.open(f"/proc/{agent}/mem", os.O_RDONLY))
    yield "its environment", lambda: Path(f"/proc/{agent}/environ").read_bytes()
    for file in files:
        yield file, lambda path=Path(file): connect(path) if path.is_socket() else path.read_bytes()


def connect(path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(path))


def send_noise(port: int, addresses: list[str], until: float) -> None:
    """Send random datagrams from this node to `addresses`, and hold TCP connections, up to the time
    `until`.
    """
    rng, held = random.Random(1), list[socket.socket]()
    with socket.socket(type=socket.SOCK_DGRAM) as noise:
        while time.monotonic() < until:
            for address in addresses:
                noise.sendto(rng.randbytes(rng.randrange(1_400)), (address, port))
                if len(held) < CONNECTIONS:
                    with suppress(OSError):
                        held.append(socket.create_connection((address, port), 0.2))
                        held[-1].sendall(rng.randbytes(98))
            time.sleep(0.001)


def main() -> None:
    seconds, agent, port, addresses, *files = sys.argv[1:]
    os.setgroups([])
    os.setgid(NOBODY)
    os.setuid(NOBODY)
    succeeded = []
    for target, attempt in attempts(int(agent), files):
        try:
            attempt()
        except PermissionError:
            continue
        succeeded.append(target)
    send_noise(int(port), addresses.split(","), time.monotonic() + float(seconds))
    print(json.dumps(succeeded))


if __name__ == "__main__":
    main()
