"""Sets of write-intent bitmap chunks, stored as one integer with a bit for each chunk.

A fine bitmap can have a million runs of dirty chunks, and the set operations run on the event loop.
"""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

Range = tuple[int, int]  # the first and the last chunk, inclusive

_RUN_OR_MIXED = re.compile(rb"\xff+|[^\x00\xff]", re.DOTALL)


@dataclass(frozen=True, init=False, repr=False)
class Chunks:
    """An immutable set of bitmap chunk numbers."""

    bits: int

    def __init__(self, ranges: Iterable[Range] = (), *, bits: int = 0) -> None:
        """Build a set from inclusive `ranges`, which may overlap and be in any order, and from `bits`."""
        content = bytearray()
        for first, last in ranges:
            start, end = first // 8, last // 8 + 1
            content += bytes(max(end - len(content), 0))
            run = ((1 << (last - first + 1)) - 1) << (first % 8)
            run |= int.from_bytes(content[start:end], "little")
            content[start:end] = run.to_bytes(end - start, "little")
        object.__setattr__(self, "bits", bits | int.from_bytes(content, "little"))

    @classmethod
    def from_ranges(cls, ranges: Iterable[Range]) -> Chunks:
        """Build a set from inclusive ranges, which may overlap and be in any order."""
        return cls(ranges)

    @classmethod
    def from_bits(cls, bits: bytes, count: int) -> Chunks:
        """Build a set from the first `count` bits of a bitmap. Bit 0 is the lowest bit of the first byte."""
        return cls(bits=int.from_bytes(bits, "little") & ((1 << count) - 1))

    @property
    def ranges(self) -> tuple[Range, ...]:
        """Return the sorted ranges, which neither overlap nor adjoin. This is slow for a scattered set."""
        return tuple(self._iterate_ranges())

    @property
    def first(self) -> int:
        """Return the lowest chunk of a set that is not empty."""
        return (self.bits & -self.bits).bit_length() - 1

    def __or__(self, other: Chunks) -> Chunks:
        return Chunks(bits=self.bits | other.bits)

    def __sub__(self, other: Chunks) -> Chunks:
        return Chunks(bits=self.bits & ~other.bits)

    def __len__(self) -> int:
        return self.bits.bit_count()

    def __repr__(self) -> str:
        return f"Chunks({self.ranges})"

    def format_ranges(self, limit: int) -> Iterator[str]:
        """Yield the ranges in md's syntax, such as "3 7-9", in strings of at most `limit` characters."""
        piece = ""
        for first, last in self._iterate_ranges():
            token = str(first) if first == last else f"{first}-{last}"
            if piece and len(piece) + 1 + len(token) > limit:
                yield piece
                piece = token
            else:
                piece = f"{piece} {token}" if piece else token
        if piece:
            yield piece

    def _iterate_ranges(self) -> Iterator[Range]:
        return _merged(_runs(self.bits.to_bytes(-(-self.bits.bit_length() // 8), "little")))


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
