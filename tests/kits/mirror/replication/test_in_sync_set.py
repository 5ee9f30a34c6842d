"""Tests for reporting the in-sync set to the voters, and for a replica's status while agreement is
pending.
"""

from __future__ import annotations

import asyncio

import pytest

from recovery_kits.mirror.replication.in_sync_set import AgreedCopies
from recovery_kits.mirror.replication.leg_policy import Usable
from tests.kits.mirror.voters import Voters, telling
from tests.support.waiting import ends_when_cancelled, on_loop, until


def quiet() -> None:
    """Ignore the notification that a new in-sync set was agreed."""


def test_replica_status_is_unknown_before_first_agreement() -> None:
    copies = AgreedCopies(Voters(), print, quiet)
    assert copies.counted("b") is Usable.UNKNOWN
    copies.whole({"a"})
    assert copies.counted("b") is Usable.UNKNOWN


@on_loop
async def test_replica_leaves_in_sync_set_only_after_agreement() -> None:
    voters = Voters()
    copies = AgreedCopies(voters, print, quiet)
    async with telling(copies):
        voters.open.set()
        copies.whole({"a", "b"})
        await until(lambda: copies.counted("b") is Usable.YES)
        voters.open.clear()
        copies.whole({"a"})
        await until(lambda: voters.asked[-1] == {"a"})
        assert copies.counted("b") is Usable.UNKNOWN  # The voters have not agreed yet.
        voters.open.set()
        await until(lambda: copies.counted("b") is Usable.NO)
        voters.open.clear()
        copies.whole({"a", "b"})
        assert copies.counted("b") is Usable.UNKNOWN


@on_loop
async def test_newer_set_supersedes_pending_request() -> None:
    voters = Voters()
    copies = AgreedCopies(voters, print, quiet)
    async with telling(copies):
        voters.open.set()
        copies.whole({"a"})
        await until(lambda: copies.counted("b") is Usable.NO)
        voters.open.clear()
        copies.whole({"a", "b"})
        await until(lambda: voters.asked[-1] == {"a", "b"})
        copies.whole({"a"})  # The request that includes b is in flight, so the voters may have accepted it.
        assert copies.counted("b") is Usable.UNKNOWN
        await until(lambda: voters.asked[-1] == {"a"})
        assert copies.counted("b") is Usable.UNKNOWN
        voters.open.set()
        await until(lambda: copies.counted("b") is Usable.NO)
        assert voters.agreed == [{"a"}, {"a"}]


@on_loop
async def test_rejected_request_is_logged_once_and_retried() -> None:
    voters, said = Voters(), list[str]()
    copies = AgreedCopies(voters, said.append, quiet)
    voters.refusals = 1_000_000
    voters.open.set()
    async with telling(copies):
        copies.whole({"a"})
        await until(lambda: copies.why != "")
        assert copies.counted("b") is Usable.UNKNOWN
        await until(lambda: len(voters.asked) > 1)
        voters.refusals = 0
        await until(lambda: copies.counted("b") is Usable.NO)
    assert said == ["can't report which copies are complete: this node doesn't own app"]
    assert copies.why == ""


@on_loop
async def test_empty_in_sync_set_is_never_reported() -> None:
    voters = Voters()
    copies = AgreedCopies(voters, print, quiet)
    voters.open.set()
    async with telling(copies):
        copies.whole({"a"})
        await until(lambda: copies.counted("a") is Usable.YES)
        copies.whole(())
        assert copies.counted("a") is Usable.YES
    assert voters.asked == [{"a"}]


@pytest.mark.parametrize("turns", range(12))
@on_loop
async def test_reporting_task_exits_when_cancelled_at_any_point(turns: int) -> None:
    """Stopping a mirror waits for this task. The values of `turns` cover every event loop iteration of an
    agreement.
    """
    voters = Voters()
    voters.open.set()
    copies = AgreedCopies(voters, print, quiet)
    copies.whole({"a"})
    assert await ends_when_cancelled(asyncio.create_task(copies.tell()), after_turns=turns)
