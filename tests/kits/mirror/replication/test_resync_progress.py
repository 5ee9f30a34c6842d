"""Tests for estimating resync progress between md's updates, which come only after each sixteenth of the
disk.
"""

from random import Random

from agent.core.ids import Instant
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.replication.resync_progress import Extents, Progress, Resync

MIB = 1 << 20
SIZE_BYTES = 160 * MIB


def test_progress_is_interpolated_between_md_updates() -> None:
    progress = Progress("full", Extents(SIZE_BYTES), Instant(0))
    progress.update(Instant(4_000), 0.0, 2 * MIB)
    assert progress.details() == {
        "percent": 5.0,
        "bytes_left": 152 * MIB,
        "rate_bytes_per_s": 2 * MIB,
        "seconds_left": 76.0,
    }
    # The estimate is capped where md would have reported again.
    progress.update(Instant(60_000), 0.0, 2 * MIB)
    assert progress.details()["percent"] == 6.2
    progress.update(Instant(60_200), 0.5, 0)
    assert (progress.details()["percent"], progress.details()["seconds_left"]) == (50.0, None)


def test_remaining_time_is_correct_for_resync_found_half_done() -> None:
    progress = Progress("full", Extents(SIZE_BYTES), Instant(0))
    progress.update(Instant(0), 0.5, 2 * MIB)
    progress.update(Instant(200), 0.5, 2 * MIB)
    assert 39 < progress.details()["seconds_left"] < 40


def test_resumed_full_resync_continues_percentage_and_reports_only_own_bytes() -> None:
    extents = Extents(SIZE_BYTES, Chunks(((3, 6), (124, 159))), MIB)
    progress = Progress("full", extents, Instant(0), resumed=True)
    assert (progress.details()["percent"], progress.details()["bytes_left"]) == (75.0, 40 * MIB)
    progress.update(Instant(200), 0.5, 0)  # md has skipped clean chunks
    assert progress.details()["bytes_left"] == 36 * MIB
    assert progress.summary(Instant(9_000)) == Resync("full", 40 * MIB, 9.0, resumed=True)


def test_bytes_after_a_position_match_a_count_of_the_chunks() -> None:
    random = Random(1)
    for _ in range(200):
        dirty = {chunk for chunk in range(20) if random.random() < 0.4}
        size, position = 200 - random.randrange(10), random.randrange(190)
        extents = Extents(size, Chunks.from_ranges((chunk, chunk) for chunk in dirty), 10)
        assert extents.bytes_after(position / size) == sum(at // 10 in dirty for at in range(position, size))
