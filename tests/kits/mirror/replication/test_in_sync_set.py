"""Tests for reporting the in-sync set to the voters, and for a replica's status while agreement is
pending.
"""

import asyncio

import pytest

from recovery_kits.mirror.replication.in_sync_set import InSyncSet
from recovery_kits.mirror.replication.leg_policy import AgreedStatus
from tests.kits.mirror.voters import Voters, reporting_to_voters
from tests.support.waiting import ends_when_cancelled, on_loop, until


def ignore_agreement() -> None:
    """Ignore the notification that a new in-sync set was agreed."""


def test_replica_status_is_unknown_before_first_agreement() -> None:
    copies = InSyncSet(Voters(), print, ignore_agreement)
    assert copies.agreed_status("b") is AgreedStatus.UNKNOWN
    copies.propose({"a"})
    assert copies.agreed_status("b") is AgreedStatus.UNKNOWN


@on_loop
async def test_replica_leaves_in_sync_set_only_after_agreement() -> None:
    voters = Voters()
    copies = InSyncSet(voters, print, ignore_agreement)
    async with reporting_to_voters(copies):
        voters.open.set()
        copies.propose({"a", "b"})
        await until(lambda: copies.agreed_status("b") is AgreedStatus.YES)
        voters.open.clear()
        copies.propose({"a"})
        await until(lambda: voters.requested[-1] == {"a"})
        assert copies.agreed_status("b") is AgreedStatus.UNKNOWN  # The voters have not agreed yet.
        voters.open.set()
        await until(lambda: copies.agreed_status("b") is AgreedStatus.NO)
        voters.open.clear()
        copies.propose({"a", "b"})
        assert copies.agreed_status("b") is AgreedStatus.UNKNOWN


@on_loop
async def test_newer_set_supersedes_pending_request() -> None:
    voters = Voters()
    copies = InSyncSet(voters, print, ignore_agreement)
    async with reporting_to_voters(copies):
        voters.open.set()
        copies.propose({"a"})
        await until(lambda: copies.agreed_status("b") is AgreedStatus.NO)
        voters.open.clear()
        copies.propose({"a", "b"})
        await until(lambda: voters.requested[-1] == {"a", "b"})
        copies.propose({"a"})  # The request that includes b is in flight, so the voters may have accepted it.
        assert copies.agreed_status("b") is AgreedStatus.UNKNOWN
        await until(lambda: voters.requested[-1] == {"a"})
        assert copies.agreed_status("b") is AgreedStatus.UNKNOWN
        voters.open.set()
        await until(lambda: copies.agreed_status("b") is AgreedStatus.NO)
        assert voters.agreed == [{"a"}, {"a"}]


@on_loop
async def test_rejected_request_is_logged_once_and_retried() -> None:
    voters, said = Voters(), list[str]()
    copies = InSyncSet(voters, said.append, ignore_agreement)
    voters.refusals = 1_000_000
    voters.open.set()
    async with reporting_to_voters(copies):
        copies.propose({"a"})
        await until(lambda: copies.last_error != "")
        assert copies.agreed_status("b") is AgreedStatus.UNKNOWN
        await until(lambda: len(voters.requested) > 1)
        voters.refusals = 0
        await until(lambda: copies.agreed_status("b") is AgreedStatus.NO)
    assert said == [
        "cannot report the in-sync replicas to the voters: this node does not own the hierarchy app"
    ]
    assert copies.last_error == ""


@on_loop
async def test_empty_in_sync_set_is_never_reported() -> None:
    voters = Voters()
    copies = InSyncSet(voters, print, ignore_agreement)
    voters.open.set()
    async with reporting_to_voters(copies):
        copies.propose({"a"})
        await until(lambda: copies.agreed_status("a") is AgreedStatus.YES)
        copies.propose(())
        assert copies.agreed_status("a") is AgreedStatus.YES
    assert voters.requested == [{"a"}]


@pytest.mark.parametrize("turns", range(12))
@on_loop
async def test_reporting_task_exits_when_cancelled_at_any_point(turns: int) -> None:
    """Stopping a mirror waits for this task. The values of `turns` cover every event loop iteration of an
    agreement.
    """
    voters = Voters()
    voters.open.set()
    copies = InSyncSet(voters, print, ignore_agreement)
    copies.propose({"a"})
    assert await ends_when_cancelled(asyncio.create_task(copies.run()), after_turns=turns)
