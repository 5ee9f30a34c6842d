"""Tests which bitmap pages are hot under which load, and where a fine bitmap lies."""

import random
from collections import Counter

import pytest

from recovery_kits.mirror.fine.policy import HotPagePolicy
from recovery_kits.mirror.md import geometry
from recovery_kits.mirror.md.geometry import GIB, KIB, MIB

PAGES, SPAN_BYTES = range(65), 16 * GIB  # a mirror of 1 TiB


def run(policy, pages, per_s, seconds):
    """Return the hot pages after each second of writes that are scattered over `pages`."""
    rng = random.Random(1)
    return [policy.update(Counter(rng.choices(pages, k=per_s))) for _ in range(seconds)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pages", "per_s", "max_pages", "expected"),
    [
        (PAGES, 200, None, 0),
        (PAGES, 480, None, 65),
        (PAGES, 5_000, 8, 8),
        (PAGES, 5_000, 0, 0),
        (range(2), 200, None, 2),
        (range(12), 280, None, 4),
        (range(1), 3, None, 0),
        ([0] * 2_000 + list(PAGES), 5_000, None, 1),
    ],
)
def test_pages_are_hot_only_under_a_load_that_needs_them(pages, per_s, max_pages, expected):
    history = run(HotPagePolicy(SPAN_BYTES, max_pages, frozenset()), pages, per_s, 300)
    assert len(history[-1]) == max(map(len, history)) == expected
    assert len(set(history)) <= 8


@pytest.mark.parametrize(("per_s", "seconds"), [(450, 4), (3_000, 1)])
def test_checkpoint_heats_all_pages_within_seconds(per_s, seconds):
    assert run(HotPagePolicy(SPAN_BYTES, None, frozenset()), PAGES, per_s, seconds)[-1] == set(PAGES)


def test_idle_pages_cool_together_after_a_minute():
    policy = HotPagePolicy(SPAN_BYTES, None, frozenset())
    run(policy, PAGES, 5_000, 10)
    history = run(policy, PAGES, 0, 100)
    assert (len(history[59]), history[-1], len(set(history))) == (65, frozenset(), 2)


def test_adopted_pages_stay_hot_within_the_limit():
    assert HotPagePolicy(SPAN_BYTES, 2, frozenset({3, 4, 5})).update({}) == {3, 4}


@pytest.mark.parametrize(
    ("disk_bytes", "chunk_kib"), [(320 * MIB, 64), (20 * GIB, 128), (1024 * GIB, 512), (16_384 * GIB, 8_192)]
)
def test_default_fine_bitmap_lies_behind_mdadms_own_metadata(disk_bytes, chunk_kib):
    size_bytes = disk_bytes - 8 * MIB
    assert geometry.fine_chunk_bytes(size_bytes) == chunk_kib * KIB
    start = geometry.fine_position(size_bytes, chunk_kib * KIB)
    assert geometry.is_fine_position(start)
    assert 0 <= geometry.FINE_END - (start + 256 + size_bytes // (chunk_kib * KIB) // 8) < 4 * KIB
    assert not geometry.is_fine_position(8 * KIB)
