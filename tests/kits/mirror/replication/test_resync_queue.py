"""Tests that legs are resynced one at a time, and that a bitmap-based resync preempts a full resync."""

import pytest

from recovery_kits.mirror.replication.resync_queue import ResyncQueue, ResyncQueuedError


def test_only_one_leg_is_resynced_at_a_time() -> None:
    queue = ResyncQueue()
    queue.acquire("db-02", full=False)
    queue.acquire("db-02", full=False)
    with pytest.raises(ResyncQueuedError, match="waiting for the resync of db-02 to complete"):
        queue.acquire("db-03", full=False)
    assert not queue.must_yield("db-02")  # A bitmap-based resync is short, so it is never preempted.
    queue.release("db-02")
    assert queue.is_free
    queue.acquire("db-03", full=False)


def test_full_resync_does_not_preempt_another_full_resync() -> None:
    queue = ResyncQueue()
    queue.acquire("db-02", full=True)
    with pytest.raises(ResyncQueuedError):
        queue.acquire("db-03", full=True)
    assert not queue.must_yield("db-02")


def test_full_resync_yields_to_bitmap_resync_and_runs_afterwards() -> None:
    queue = ResyncQueue()
    queue.acquire("db-02", full=True)
    with pytest.raises(ResyncQueuedError):
        queue.acquire("db-03", full=False)
    assert queue.must_yield("db-02")
    queue.release("db-02")
    with pytest.raises(ResyncQueuedError, match="waiting for the resync of db-03 to complete"):
        queue.acquire("db-02", full=True)
    queue.acquire("db-03", full=False)
    queue.release("db-03")
    queue.acquire("db-02", full=True)


def test_full_resync_does_not_yield_to_leg_that_left_queue() -> None:
    queue = ResyncQueue()
    queue.acquire("db-02", full=True)
    with pytest.raises(ResyncQueuedError):
        queue.acquire("db-03", full=False)
    queue.release("db-03")
    assert not queue.must_yield("db-02")


def test_resync_started_by_previous_agent_keeps_its_turn() -> None:
    queue = ResyncQueue()
    queue.adopt("db-02", full=True)
    queue.adopt("db-03", full=True)
    with pytest.raises(ResyncQueuedError, match="db-02"):
        queue.acquire("db-03", full=True)
