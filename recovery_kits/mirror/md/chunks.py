"""Sets of write-intent bitmap chunks, stored as ranges.

A terabyte can have millions of chunks, but usually has few runs of dirty chunks.

Invariants:
- The ranges of a `Chunks` are sorted, and neither overlap nor adjoin. Equal sets therefore compare equal.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

Range = tuple[int, int]  # the first and the last chunk, inclusive

_RUN_OR_MIXED = re.compile(rb"\xff+|[^\x00\xff]", re.DOTALL)


@dataclass(frozen=True)
class Chunks:
    """An immutable set of bitmap chunk numbers, stored as sorted inclusive ranges."""

    ranges: tuple[Range, ...] = ()

    @classmethod
    def from_ranges(cls, ranges: Iterable[Range]) -> Chunks:
        """Build a set from inclusive ranges, which may overlap and be in any order."""
        return cls(tuple(_merged(sorted(ranges))))

    @classmethod
    def from_bits(cls, bits: bytes, count: int) -> Chunks:
        """Build a set from the first `count` bits of a bitmap. Bit 0 is the lowest bit of the first byte."""
        used_bytes = bits[: -(-count // 8)]
        return cls.from_ranges(
            (first, min(last, count - 1)) for first, last in _runs(used_bytes) if first < count
        )

    def __or__(self, other: Chunks) -> Chunks:
        return Chunks.from_ranges(self.ranges + other.ranges)

    def __sub__(self, other: Chunks) -> Chunks:
        return Chunks(tuple(_subtract(self.ranges, other.ranges)))

    def __len__(self) -> int:
        return sum(last - first + 1 for first, last in self.ranges)

    def format_ranges(self, limit: int) -> Iterator[str]:
        """Yield the ranges in md's syntax, such as "3 7-9", in strings of at most `limit` characters."""
        piece = ""
        for first, last in self.ranges:
            token = str(first) if first == last else f"{first}-{last}"
            if piece and len(piece) + 1 + len(token) > limit:
                yield piece
                piece = token
            else:
                piece = f"{piece} {token}" if piece else token
        if piece:
            yield piece


def _runs(bits: bytes) -> Iterator[Range]:
    for match in _RUN_OR_MIXED.finditer(bits):
        first = match.start() * 8
        if match[0][0] == 0xFF:
            yield first, match.end() * 8 - 1
            continue
        value = match[0][0]
        yield from ((first + bit, first + bit) for bit in range(8) if value >> bit & 1)


def _merged(ascending: Iterable[Range]) -> Iterator[Range]:
    current: Range | None = None
    for first, last in ascending:
        if current is None:
            current = first, last
        elif first <= current[1] + 1:
            current = current[0], max(current[1], last)
        else:
            yield current
            current = first, last
    if current is not None:
        yield current


def _subtract(ranges: Iterable[Range], holes: tuple[Range, ...]) -> Iterator[Range]:
    """Yield the parts of `ranges` that `holes` do not cover. Both must be sorted; one pass is then enough."""
    first_hole = 0
    for first, last in ranges:
        start = first
        while first_hole < len(holes) and holes[first_hole][1] < start:
            first_hole += 1
        index = first_hole
        while index < len(holes) and holes[index][0] <= last:
            if start < holes[index][0]:
                yield start, holes[index][0] - 1
            start = max(start, holes[index][1] + 1)
            index += 1
        if start <= last:
            yield start, last
