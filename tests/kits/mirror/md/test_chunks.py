"""Tests that `Chunks`, which stores ranges of bitmap chunks, behaves like a set of integers."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from recovery_kits.mirror.md.chunks import Chunks

pytestmark = pytest.mark.slow

SETS = st.sets(st.integers(0, 200))


def members(chunks: Chunks) -> set[int]:
    """Expand `chunks` into a set of chunk numbers."""
    return {chunk for first, last in chunks.ranges for chunk in range(first, last + 1)}


def chunks_of(numbers: set[int]) -> Chunks:
    """Build a `Chunks` object from individual chunk numbers."""
    return Chunks.from_ranges((number, number) for number in numbers)


@given(SETS, SETS)
def test_chunks_operations_match_builtin_set(one: set[int], other: set[int]) -> None:
    a, b = chunks_of(one), chunks_of(other)
    assert members(a | b) == one | other
    assert members(a - b) == one - other
    assert len(a) == len(one)
    assert (a == b) == (one == other)


@given(SETS)
def test_ranges_are_sorted_and_not_adjacent(numbers: set[int]) -> None:
    ranges = chunks_of(numbers).ranges
    assert all(first <= last for first, last in ranges)
    assert all(before[1] + 1 < after[0] for before, after in pairwise(ranges))


@given(st.binary(max_size=80), st.integers(0, 700))
def test_from_bits_reads_least_significant_bit_first(bits: bytes, count: int) -> None:
    expected = {bit for bit in range(min(count, len(bits) * 8)) if bits[bit // 8] >> bit % 8 & 1}
    assert members(Chunks.from_bits(bits, count)) == expected


@given(SETS, st.integers(16, 80))
def test_format_ranges_lists_all_chunks_in_pieces_within_length_limit(numbers: set[int], limit: int) -> None:
    pieces = list(chunks_of(numbers).format_ranges(limit))
    assert all(0 < len(piece) <= limit for piece in pieces)
    said = set[int]()
    for word in " ".join(pieces).split():
        first, _, last = word.partition("-")
        said |= set(range(int(first), int(last or first) + 1))
    assert said == numbers
