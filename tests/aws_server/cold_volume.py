"""A model of a volume from a snapshot, whose blocks EBS fetches on their first read.

The figures follow public reports: about 5 MB/s for one reader, and 100 MB/s for many.
"""

import threading
import time
from random import Random

BLOCK_BYTES = 512 << 10
FETCH_LATENCY_S = BLOCK_BYTES / 5e6
FETCH_BYTES_PER_S = 100e6
GP3_BYTES_PER_S = 125 << 20


class ColdVolume:
    """Delays the reads of any number of threads. `initialization_rate` is in MiB/s."""

    def __init__(self, size: int, initialization_rate: int = 0) -> None:
        count = -(-size // BLOCK_BYTES)
        now_s = time.monotonic()
        # The background initialization does not follow the order in which the files are read.
        order = Random(0).sample(range(count), count) if initialization_rate else []
        self._loaded_s = {
            block: now_s + (rank + 1) * BLOCK_BYTES / (initialization_rate << 20)
            for rank, block in enumerate(order)
        }
        self._lock = threading.Lock()
        self._fetching_until_s = self._reading_until_s = 0.0

    def read(self, offset: int, length: int) -> None:
        """Take as long as a reader that requests one block after another."""
        for block in range(offset // BLOCK_BYTES, -(-(offset + length) // BLOCK_BYTES)):
            with self._lock:
                now_s = time.monotonic()
                if (loaded_s := self._loaded_s.get(block, float("inf"))) > now_s:
                    self._fetching_until_s = (
                        max(now_s, self._fetching_until_s) + BLOCK_BYTES / FETCH_BYTES_PER_S
                    )
                    loaded_s = min(loaded_s, max(now_s + FETCH_LATENCY_S, self._fetching_until_s))
                    self._loaded_s[block] = loaded_s
                # The restore writes to a mirror with a default volume's throughput.
                self._reading_until_s = max(now_s, self._reading_until_s) + BLOCK_BYTES / GP3_BYTES_PER_S
                done_s = max(loaded_s, self._reading_until_s)
            time.sleep(done_s - now_s)
