"""Concurrent writers of self-describing blocks, run in a guest: `block_writers.py VERB DEVICE ...`.

`write DEVICE BLOCKS FIRST` writes to the first BLOCKS blocks until SIGTERM. One logical clock, which starts
at FIRST, stamps the start and the end of each write; the start is also the write's id. Once a write is
durable, the program prints "START END BLOCK COUNT". Lines appear in the order of END; the last is "stopped".
With a further argument BURST_MS, all writers start one write together at that interval.

`fill DEVICE BLOCKS ID` writes each of the first BLOCKS blocks once.

`read DEVICE BLOCKS` prints the id that each block holds.
"""

import mmap
import os
import random
import signal
import struct
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from itertools import count
from pathlib import Path

BLOCK_BYTES = 4_096
UNWRITTEN, CORRUPT = 0, -1  # Sentinel values for a write id.
WRITERS = 8
_HOT_BLOCKS = 32  # A third of all writes go to these blocks, so that concurrent writes overlap.
_LENGTHS = (1, 1, 1, 2, 4, 16)  # in blocks
_MAX_PAUSE_S = (
    0.01  # Maximum pause between writes. It leaves CPU time for the kit on the guest's single core.
)
_FILL_BLOCKS = 256
_SIGNAL_POLL_S = 0.1
_STAMP = struct.Struct("<QQ")  # the block's number and the write's id, repeated throughout the block


def encode(block: int, write_id: int) -> bytes:
    """Return the content that a write gives to a block."""
    return _STAMP.pack(block, write_id) * (BLOCK_BYTES // _STAMP.size)


def decode(block: int, content: bytes) -> int:
    """Return the id of the write that a block holds; CORRUPT if it is torn or belongs elsewhere."""
    if content == bytes(BLOCK_BYTES):
        return UNWRITTEN
    write_id: int = _STAMP.unpack_from(content)[1]
    return write_id if content == encode(block, write_id) else CORRUPT


def read_ids(path: Path, blocks: int, offset: int = 0) -> Iterator[int]:
    """Yield the id in each block of a device or an image."""
    with path.open("rb") as file:
        file.seek(offset)
        for block in range(blocks):
            yield decode(block, file.read(BLOCK_BYTES))


def fill(device: str, blocks: int, write_id: int) -> None:
    """Durably write the first `blocks` blocks of a device, in large requests."""
    file = os.open(device, os.O_WRONLY | os.O_DIRECT | os.O_DSYNC)
    aligned = memoryview(mmap.mmap(-1, _FILL_BLOCKS * BLOCK_BYTES))
    for first in range(0, blocks, _FILL_BLOCKS):
        content = b"".join(encode(block, write_id) for block in range(first, blocks)[:_FILL_BLOCKS])
        aligned[: len(content)] = content
        assert os.write(file, aligned[: len(content)]) == len(content)


class Writers:
    """Threads that write with O_DIRECT: half of them with O_DSYNC, the others with fdatasync."""

    def __init__(self, device: str, blocks: int, first: int, burst_ms: int = 0) -> None:
        self._burst_s = burst_ms / 1_000
        self._device, self._blocks, self._first = device, blocks, first
        self._clock, self._lock = count(first), threading.Lock()
        self._stopping = threading.Event()

    def run(self) -> None:
        """Write until SIGTERM; raise the error of a write that failed."""
        signal.signal(signal.SIGTERM, lambda *_: self._stopping.set())
        with ThreadPoolExecutor(WRITERS) as pool:
            writers = [pool.submit(self._write, number) for number in range(WRITERS)]
            while not wait(writers, _SIGNAL_POLL_S, FIRST_COMPLETED).done:
                pass  # Python runs a signal handler only when the main thread wakes up.
            self._stopping.set()
        for writer in writers:
            writer.result()

    def _write(self, number: int) -> None:
        rng, dsync = random.Random(self._first + number), number % 2 == 0
        file = os.open(self._device, os.O_WRONLY | os.O_DIRECT | (os.O_DSYNC if dsync else 0))
        aligned = memoryview(mmap.mmap(-1, max(_LENGTHS) * BLOCK_BYTES))
        while not self._stopping.is_set():
            length = rng.choice(_LENGTHS)
            first = rng.randrange((_HOT_BLOCKS if rng.random() < 1 / 3 else self._blocks) - length + 1)
            with self._lock:
                start = next(self._clock)
            data = aligned[: length * BLOCK_BYTES]
            data[:] = b"".join(encode(block, start) for block in range(first, first + length))
            assert os.pwrite(file, data, first * BLOCK_BYTES) == len(data)
            if not dsync:
                os.fdatasync(file)
            with self._lock:
                os.write(sys.stdout.fileno(), f"{start} {next(self._clock)} {first} {length}\n".encode())
            time.sleep(-time.monotonic() % self._burst_s if self._burst_s else rng.uniform(0, _MAX_PAUSE_S))


if __name__ == "__main__":
    verb, device, *numbers = sys.argv[1:]
    if verb == "write":
        Writers(device, *map(int, numbers)).run()
        print("stopped")
    elif verb == "fill":
        fill(device, *map(int, numbers))
    else:
        print(" ".join(map(str, read_ids(Path(device), *map(int, numbers)))))
