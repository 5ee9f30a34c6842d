"""Tests that the checker of the power-cut test rejects lost writes and accepts what concurrency permits."""

import pytest

from tests.lab.block_writers import BLOCK_BYTES, CORRUPT, UNWRITTEN, decode, encode
from tests.lab.write_history import WriteHistory

START = WriteHistory().start_run()
OLD, LEFT, RIGHT, INTERRUPTED = START, START + 2, START + 3, START + 6


@pytest.fixture
def history() -> WriteHistory:
    """Write block 0 once, then twice concurrently; a fourth write is not acknowledged."""
    history = WriteHistory()
    history.start_run()
    history.record(f"{OLD} {START + 1} 0 1\n{LEFT} {START + 4} 0 1\n{RIGHT} {START + 5} 0 1\n")
    return history


@pytest.mark.parametrize("found", [LEFT, RIGHT, INTERRUPTED])
def test_block_may_hold_any_write_that_is_not_superseded(history: WriteHistory, found: int) -> None:
    assert history.lost_blocks([found, UNWRITTEN]) == []


@pytest.mark.parametrize("found", [UNWRITTEN, OLD, CORRUPT])
def test_block_with_superseded_or_corrupt_content_is_lost(history: WriteHistory, found: int) -> None:
    assert history.lost_blocks([found, UNWRITTEN]) == [0]


def test_write_of_a_later_run_supersedes_an_interrupted_write(history: WriteHistory) -> None:
    start = history.start_run()
    history.record(f"{start} {start + 1} 0 1\n")
    assert history.lost_blocks([INTERRUPTED]) == [0]


def test_legs_may_differ_only_between_concurrent_acknowledged_writes(history: WriteHistory) -> None:
    assert history.overlaps == 1
    assert history.diverged_blocks([LEFT], [RIGHT]) == []
    for other in (OLD, INTERRUPTED, UNWRITTEN):
        assert history.diverged_blocks([LEFT], [other]) == [0]


def test_decode_rejects_torn_and_misplaced_blocks() -> None:
    half = BLOCK_BYTES // 2
    assert decode(7, encode(7, OLD)) == OLD
    assert decode(8, encode(7, OLD)) == CORRUPT
    assert decode(7, encode(7, OLD)[:half] + encode(7, LEFT)[half:]) == CORRUPT
