"""Several legs are copied to one after the other, and what is quickly done comes first."""

from __future__ import annotations

import pytest

from recovery_kits.mirror.replication.resync_queue import CopyQueue, Queued


def test_one_leg_is_copied_to_at_a_time() -> None:
    queue = CopyQueue()
    queue.take("db-02", full=False)
    queue.take("db-02", full=False)
    with pytest.raises(Queued, match="it waits until db-02 has a complete copy"):
        queue.take("db-03", full=False)
    assert not queue.gives_way("db-02")  # it is done soon
    queue.leave("db-02")
    assert queue.free
    queue.take("db-03", full=False)


def test_a_full_copy_waits_for_a_full_copy() -> None:
    queue = CopyQueue()
    queue.take("db-02", full=True)
    with pytest.raises(Queued):
        queue.take("db-03", full=True)
    assert not queue.gives_way("db-02")


def test_a_full_copy_gives_way_and_comes_after() -> None:
    queue = CopyQueue()
    queue.take("db-02", full=True)
    with pytest.raises(Queued):
        queue.take("db-03", full=False)
    assert queue.gives_way("db-02")
    queue.leave("db-02")
    with pytest.raises(Queued, match="it waits until db-03 has a complete copy"):
        queue.take("db-02", full=True)
    queue.take("db-03", full=False)
    queue.leave("db-03")
    queue.take("db-02", full=True)


def test_nobody_waits_for_a_leg_that_has_gone() -> None:
    queue = CopyQueue()
    queue.take("db-02", full=True)
    with pytest.raises(Queued):
        queue.take("db-03", full=False)
    queue.leave("db-03")
    assert not queue.gives_way("db-02")


def test_a_copy_that_an_earlier_agent_began_has_its_turn() -> None:
    queue = CopyQueue()
    queue.found("db-02", full=True)
    queue.found("db-03", full=True)
    with pytest.raises(Queued, match="db-02"):
        queue.take("db-03", full=True)
