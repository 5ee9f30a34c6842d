"""Send invalid and replayed datagrams as fast as possible: `python flood.py SECONDS FILE PORT ADDRESS...`.

FILE contains captured datagrams, each preceded by its length (2 bytes, big-endian). In every round, each
address receives five variants of each datagram: a replay, a truncated copy, a copy with one bit flipped, a
copy with a random incarnation, and random bytes.
"""

import random
import socket
import sys
import time
from collections.abc import Iterator
from pathlib import Path

_INCARNATION = slice(34, 42)  # The position of the incarnation in the datagram header.


def invalid_variants(genuine: list[bytes], rng: random.Random) -> Iterator[bytes]:
    for datagram in genuine:
        yield datagram
        yield datagram[: rng.randrange(len(datagram))]
        flipped = bytearray(datagram)
        flipped[rng.randrange(len(flipped))] ^= 1 << rng.randrange(8)
        yield bytes(flipped)
        forged = bytearray(datagram)
        forged[_INCARNATION] = rng.randbytes(8)
        yield bytes(forged)
        yield rng.randbytes(rng.randrange(1_500))


def read_capture(path: Path) -> list[bytes]:
    data, datagrams = path.read_bytes(), []
    while data:
        length = int.from_bytes(data[:2], "big")
        datagrams.append(data[2 : 2 + length])
        data = data[2 + length :]
    return datagrams


def main() -> None:
    seconds, path, port, *addresses = sys.argv[1:]
    datagrams = list(invalid_variants(read_capture(Path(path)), random.Random(1)))
    sent, end = 0, time.monotonic() + float(seconds)
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        while time.monotonic() < end:
            for address in addresses:
                for datagram in datagrams:
                    sock.sendto(datagram, (address, int(port)))
                    sent += 1
    print(sent)


if __name__ == "__main__":
    main()
