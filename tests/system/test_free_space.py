"""The limits of the free space, and the figures of unusual filesystems."""

import subprocess
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from agent.system.files.free_space import GIB, STAT_FORMAT, Space, measure_space, parse_stat


def disk(size_gib: float, free_gib: float, reserved_gib: float = 0) -> Space:
    used_gib = size_gib - free_gib - reserved_gib
    return Space(
        size_bytes=int(size_gib * GIB), used_bytes=int(used_gib * GIB), free_bytes=int(free_gib * GIB)
    )


@pytest.mark.parametrize(
    ("space", "is_low", "stays_low"),
    [
        (disk(100, 9.9), True, True),
        (disk(100, 10.1), False, True),
        (disk(100, 12.1), False, False),
        (disk(4_000, 19), True, True),
        (disk(4_000, 21), False, True),
        (disk(4_000, 25), False, False),
        (disk(8, 4), False, False),
        (disk(100, 7, reserved_gib=5), True, True),
    ],
)
def test_space_is_low_only_below_both_limits(space: Space, *, is_low: bool, stays_low: bool) -> None:
    assert space.is_low_on_space() is is_low
    assert space.is_low_on_space(was_low=True) is stays_low


@pytest.mark.parametrize(
    ("free", "is_low", "stays_low"), [(49, True, True), (50, False, True), (61, False, False)]
)
def test_inodes_are_low_below_five_percent(free: int, *, is_low: bool, stays_low: bool) -> None:
    space = parse_stat(f"4096 1000 900 900 1000 {free}")
    assert space.is_low_on_inodes() is is_low
    assert space.is_low_on_inodes(was_low=True) is stays_low


def test_blocks_reserved_for_root_are_not_free() -> None:
    space = parse_stat("4096 1000 50 0 100 90\n")
    assert (space.free_bytes, space.used_percent, space.is_nearly_full) == (0, 100, True)


@pytest.mark.parametrize(
    "output",
    [
        "4096 0 0 0 0 0",
        "4096 1000 900 900 0 0",
        "4096 1000 900 900 7 -1",
        f"512 {2**64 - 1} 0 0 {2**64 - 1} 0",
    ],
)
def test_figure_that_is_not_reported_is_never_low(output: str) -> None:
    space = parse_stat(output)
    assert not space.is_low_on_space(was_low=True)
    assert not space.is_low_on_inodes(was_low=True)


def test_stat_and_statvfs_report_the_same_size(tmp_path: Path) -> None:
    output = subprocess.check_output(
        ["stat", "--file-system", f"--format={STAT_FORMAT}", tmp_path], text=True
    )
    assert parse_stat(output).size_bytes == pytest.approx(measure_space(tmp_path).size_bytes, rel=0.01)


def test_any_output_is_rejected_or_gives_consistent_figures() -> None:
    random = Random(0)
    words = ["-1", "0", "1", "50", "1000", "4096", str(2**64 - 1), "?", ""]
    spaces = list[Space]()
    for _ in range(5_000):
        with suppress(ValueError):
            spaces.append(parse_stat(" ".join(random.choices(words, k=6))))
    assert len(spaces) > 500
    for space in spaces:
        assert min(space.size_bytes, space.used_bytes, space.free_bytes, space.free_inodes) >= 0
        assert 0 <= space.used_percent <= 100
        assert 0 <= space.used_inode_percent <= 100
        assert space.is_low_on_space() or not space.is_nearly_full
