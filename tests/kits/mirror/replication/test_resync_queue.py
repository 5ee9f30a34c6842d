"""Tests that legs are resynced one at a time, and that a bitmap-based resync preempts a full resync."""

from __future__ import annotations

import pytest

from recovery_kits.mirror.replication.resync_queue import CopyQueue, Queued


def test_only_one_leg_is_resynced_at_a_time() -> None:
    queue = CopyQueue()
    queue.take("db-02", full=False)
    queue.take("db-02", full=False)
    with pytest.raises(Queued, match="it waits until db-02 has a complete copy"):
        queue.take("db-03", full=False)
    assert not queue.gives_way("db-02")  # A bitmap-based resync is short, so it is never preempted.
    queue.leave("db-02")
    assert queue.free
    queue.take("db-03", full=False)


def test_full_resync_does_not_preempt_another_full_resync() -> None:
    queue = CopyQueue()
    queue.take("db-02", full=True)
    with pytest.raises(Queued):
        queue.take("db-03", full=True)
    assert not queue.gives_way("db-02")


def test_full_resync_yields_to_bitmap_resync_and_runs_afterwards() -> None:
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


def test_full_resync_does_not_yield_to_leg_that_left_queue() -> None:
    queue = CopyQueue()
    queue.take("db-02", full=True)
    with pytest.raises(Queued):
        queue.take("db-03", full=False)
    queue.leave("db-03")
    assert not queue.gives_way("db-02")


def test_resync_started_by_previous_agent_keeps_its_turn() -> None:
    queue = CopyQueue()
    queue.found("db-02", full=True)
    queue.found("db-03", full=True)
    with pytest.raises(Queued, match="db-02"):
        queue.take("db-03", full=True)
