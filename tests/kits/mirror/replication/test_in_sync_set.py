"""What the voters are told about copies, and what is known meanwhile."""

from __future__ import annotations

import asyncio

import pytest

from recovery_kits.mirror.replication.in_sync_set import AgreedCopies
from recovery_kits.mirror.replication.leg_policy import Usable
from tests.kits.mirror.voters import Voters, telling
from tests.support.waiting import ends_when_cancelled, on_loop, until


def quiet() -> None:
    """Nobody wants to hear of agreements."""


def test_nothing_is_known_of_a_copy_before_the_voters_were_told() -> None:
    copies = AgreedCopies(Voters(), print, quiet)
    assert copies.counted("b") is Usable.UNKNOWN
    copies.whole({"a"})
    assert copies.counted("b") is Usable.UNKNOWN


@on_loop
async def test_a_copy_stops_counting_only_when_that_is_agreed() -> None:
    voters = Voters()
    copies = AgreedCopies(voters, print, quiet)
    async with telling(copies):
        voters.open.set()
        copies.whole({"a", "b"})
        await until(lambda: copies.counted("b") is Usable.YES)
        voters.open.clear()
        copies.whole({"a"})
        await until(lambda: voters.asked[-1] == {"a"})
        assert copies.counted("b") is Usable.UNKNOWN  # not before the voters say so
        voters.open.set()
        await until(lambda: copies.counted("b") is Usable.NO)
        voters.open.clear()
        copies.whole({"a", "b"})
        assert copies.counted("b") is Usable.UNKNOWN


@on_loop
async def test_a_newer_set_replaces_one_that_is_not_agreed_yet() -> None:
    voters = Voters()
    copies = AgreedCopies(voters, print, quiet)
    async with telling(copies):
        voters.open.set()
        copies.whole({"a"})
        await until(lambda: copies.counted("b") is Usable.NO)
        voters.open.clear()
        copies.whole({"a", "b"})
        await until(lambda: voters.asked[-1] == {"a", "b"})
        copies.whole({"a"})  # while the set with it is under way: the voters may count it
        assert copies.counted("b") is Usable.UNKNOWN
        await until(lambda: voters.asked[-1] == {"a"})
        assert copies.counted("b") is Usable.UNKNOWN
        voters.open.set()
        await until(lambda: copies.counted("b") is Usable.NO)
        assert voters.agreed == [{"a"}, {"a"}]


@on_loop
async def test_a_refusal_is_said_once_and_asked_again() -> None:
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
async def test_that_no_copy_is_whole_is_never_said() -> None:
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
async def test_it_ends_whenever_it_is_cancelled(turns: int) -> None:
    """A mirror's stop waits for that. The turns of the loop cover an agreement from begin to end."""
    voters = Voters()
    voters.open.set()
    copies = AgreedCopies(voters, print, quiet)
    copies.whole({"a"})
    assert await ends_when_cancelled(asyncio.create_task(copies.tell()), after_turns=turns)
