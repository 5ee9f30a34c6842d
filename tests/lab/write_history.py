"""The acknowledged writes of `block_writers.py`, and the block contents that they permit.

A write supersedes another if it started after the other had ended. Writes that overlap in time may reach a
disk in either order, and md does not make the legs agree on that order.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from tests.lab.block_writers import CORRUPT, UNWRITTEN

_RUN_TICKS = 10**9  # Each run of the writers has its own range of the logical clock.


@dataclass(frozen=True)
class Write:
    """An acknowledged write; `start` and `end` are logical times."""

    start: int
    end: int
    block: int
    count: int


class WriteHistory:
    """The acknowledged writes of all consecutive runs of the block writers on one device."""

    def __init__(self) -> None:
        self.writes: dict[int, Write] = {}  # by id
        self.overlaps = 0  # writes that shared a block with a concurrent, earlier acknowledged write
        self._latest_start = defaultdict[int, int](int)  # by block
        self._latest_end = defaultdict[int, int](int)
        self._runs = 0

    def start_run(self) -> int:
        """Return the first logical time of a new run; the previous run must have ended."""
        self._runs += 1
        return self._runs * _RUN_TICKS

    def record(self, output: str) -> None:
        """Add the acknowledgements that a run has printed so far."""
        for line in output.splitlines():
            write = Write(*map(int, line.split()))
            if write.start in self.writes:
                continue
            self.writes[write.start] = write
            blocks = range(write.block, write.block + write.count)
            self.overlaps += any(self._latest_end[block] > write.start for block in blocks)
            for block in blocks:
                self._latest_start[block] = max(self._latest_start[block], write.start)
                self._latest_end[block] = write.end

    def lost_blocks(self, ids: Sequence[int]) -> list[int]:
        """Return the blocks of a replica that are corrupt, or whose content an acknowledged write
        supersedes.
        """
        return [
            block
            for block, write_id in enumerate(ids)
            if write_id == CORRUPT or self._end(write_id) < self._latest_start[block]
        ]

    def diverged_blocks(self, one: Sequence[int], other: Sequence[int]) -> list[int]:
        """Return the blocks in which two legs differ, except between concurrent, acknowledged writes.

        A write that a power cut interrupted does not justify a difference, because the bitmap covers that
        write and the resync must copy it.
        """
        return [
            block
            for block, (left, right) in enumerate(zip(one, other, strict=True))
            if left != right and not self._concurrent(left, right)
        ]

    def _concurrent(self, left_id: int, right_id: int) -> bool:
        left, right = self.writes.get(left_id), self.writes.get(right_id)
        return left is not None and right is not None and left.start < right.end and right.start < left.end

    def _end(self, write_id: int) -> int:
        """Return the logical end time of a write. An unacknowledged write may have lasted until the end of
        its run.
        """
        if write_id == UNWRITTEN:
            return 0
        if write_id in self.writes:
            return self.writes[write_id].end
        return (write_id // _RUN_TICKS + 1) * _RUN_TICKS - 1
