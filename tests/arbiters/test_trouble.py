"""Tests of lost, delayed, throttled and rejected arbiter requests: the caller's result and the stored
record.
"""

from __future__ import annotations

import asyncio

import pytest

from agent.arbiters.conditional import ConditionalArbiter
from agent.arbiters.contract import ArbiterRefused, ArbiterUnanswered, Conflict, Record, Version
from tests.arbiters.benches import Bench
from tests.arbiters.fake import SILENT, Call, Trouble
from tests.arbiters.records import HIERARCHY, NODE_A, NODE_B, record

WELL_BEYOND_S = 30.0  # Longer than any call should take, and a tenth of the duration of a hang fault.

first_and_next = pytest.mark.parametrize("first", [True, False], ids=["first", "next"])


async def begin(
    bench: Bench, trouble: Trouble | None = None, *, first: bool = False
) -> tuple[ConditionalArbiter, Version | None]:
    """Return an arbiter client and the record's current version, after writing an initial record unless
    `first` is set.

    The client has a short request timeout only if the fault prevents a response.
    """
    version = None if first else await (await bench.arbiter()).write(HIERARCHY, record(NODE_B), None)
    return await (bench.impatient() if trouble in SILENT else bench.arbiter(1)), version


async def held(bench: Bench) -> Record | None:
    """Remove all injected faults and return the record that the arbiter stores."""
    bench.heal()
    found = await (await bench.arbiter()).read(HIERARCHY)
    return found and found[0]


@first_and_next
@pytest.mark.parametrize("trouble", [Trouble.LOST_AFTER, Trouble.SLOW_ANSWER], ids=lambda each: each.name)
def test_applied_write_with_lost_response_succeeds_after_read_back(
    runner: asyncio.Runner, bench: Bench, first: bool, trouble: Trouble
) -> None:
    async def scene() -> None:
        arbiter, version = await begin(bench, trouble, first=first)
        vote = record(NODE_A, term=2)
        bench.trouble("write", trouble)
        version = await arbiter.write(HIERARCHY, vote, version)
        assert await held(bench) == vote
        # The returned version is valid for a renewal.
        await (await bench.arbiter()).write(HIERARCHY, record(NODE_A, term=2), version)

    runner.run(scene())


@first_and_next
@pytest.mark.parametrize(
    "trouble",
    [Trouble.LOST_BEFORE, Trouble.BROKEN, Trouble.CONTENDED, Trouble.HANG],
    ids=lambda each: each.name,
)
def test_unanswered_unapplied_write_is_reported_as_possibly_pending(
    runner: asyncio.Runner, bench: Bench, first: bool, trouble: Trouble
) -> None:
    async def scene() -> None:
        arbiter, version = await begin(bench, trouble, first=first)
        before, sent = await held(bench), len(bench.calls())
        bench.trouble("write", trouble)
        with pytest.raises(ArbiterUnanswered, match="may still arrive"):
            await arbiter.write(HIERARCHY, record(NODE_A, term=2), version)
        assert bench.calls()[sent + 0 :] == ["write", "read"]  # The write is read back but not retried.
        assert await held(bench) == before
        await (await bench.arbiter()).write(HIERARCHY, record(NODE_A, term=2), version)

    runner.run(scene())


@first_and_next
def test_write_arriving_after_timeout_is_visible_to_later_read(
    runner: asyncio.Runner, bench: Bench, first: bool
) -> None:
    async def scene() -> None:
        arbiter, version = await begin(bench, Trouble.LATE, first=first)
        vote = record(NODE_A, term=2)
        bench.trouble("write", Trouble.LATE)
        with pytest.raises(ArbiterUnanswered, match="may still arrive"):
            await arbiter.write(HIERARCHY, vote, version)
        assert await held(bench) != vote
        await bench.late_writes_arrive()
        assert await held(bench) == vote

    runner.run(scene())


@first_and_next
def test_late_write_does_not_overwrite_newer_record(
    runner: asyncio.Runner, bench: Bench, first: bool
) -> None:
    async def scene() -> None:
        arbiter, version = await begin(bench, Trouble.LATE, first=first)
        bench.trouble("write", Trouble.LATE)
        with pytest.raises(ArbiterUnanswered):
            await arbiter.write(HIERARCHY, record(NODE_A, term=2), version)
        taken = record(NODE_B, term=3)
        await (await bench.arbiter()).write(HIERARCHY, taken, version)
        await bench.late_writes_arrive()
        assert await held(bench) == taken

    runner.run(scene())


@pytest.mark.parametrize(
    "trouble", [Trouble.LOST_BEFORE, Trouble.BROKEN, Trouble.CONTENDED], ids=lambda each: each.name
)
def test_unanswered_write_is_conflict_if_another_record_is_stored(
    runner: asyncio.Runner, bench: Bench, trouble: Trouble
) -> None:
    async def scene() -> None:
        arbiter, version = await begin(bench, trouble)
        taken = record(NODE_B, term=2)
        new_version = await arbiter.write(HIERARCHY, taken, version)
        bench.trouble("write", trouble)
        with pytest.raises(Conflict) as caught:
            await arbiter.write(HIERARCHY, record(NODE_A, term=2), version)
        assert (caught.value.record, caught.value.version) == (taken, new_version)

    runner.run(scene())


@pytest.mark.parametrize("trouble", [None, Trouble.LOST_AFTER], ids=["refused", "lost"])
def test_write_reports_arbiter_unavailable_if_read_back_fails(
    runner: asyncio.Runner, bench: Bench, trouble: Trouble | None
) -> None:
    async def scene() -> None:
        arbiter, version = await begin(bench, trouble)
        if trouble:
            bench.trouble("write", trouble)
        bench.trouble("read", Trouble.BROKEN)
        with pytest.raises(ArbiterUnanswered, match="reading what it holds"):
            await arbiter.write(HIERARCHY, record(), version if trouble else None)

    runner.run(scene())


@pytest.mark.parametrize("call", ["read", "write"])
def test_throttled_request_reports_unavailable_without_further_requests(
    runner: asyncio.Runner, bench: Bench, call: Call
) -> None:
    async def scene() -> None:
        arbiter, version = await begin(bench)
        before, sent = await held(bench), len(bench.calls())
        bench.trouble(call, Trouble.THROTTLED)
        with pytest.raises(ArbiterUnanswered):
            await (arbiter.read(HIERARCHY) if call == "read" else arbiter.write(HIERARCHY, record(), version))
        assert bench.calls()[sent:] == [call]
        assert await held(bench) == before

    runner.run(scene())


@pytest.mark.parametrize(
    "trouble", [Trouble.BROKEN, Trouble.LOST_BEFORE, Trouble.HANG], ids=lambda each: each.name
)
def test_failed_read_reports_unavailable_without_retry(
    runner: asyncio.Runner, bench: Bench, trouble: Trouble
) -> None:
    async def scene() -> None:
        arbiter, _version = await begin(bench, trouble)
        sent = len(bench.calls())
        bench.trouble("read", trouble)
        with pytest.raises(ArbiterUnanswered):
            await arbiter.read(HIERARCHY)
        assert bench.calls()[sent:] == ["read"]

    runner.run(scene())


def test_calls_time_out_when_all_requests_hang(runner: asyncio.Runner, bench: Bench) -> None:
    async def scene() -> None:
        _arbiter, version = await begin(bench)
        arbiter = await bench.brief()
        bench.trouble("read", Trouble.HANG, None)
        bench.trouble("write", Trouble.HANG, None)
        calls = [arbiter.read(HIERARCHY), arbiter.write(HIERARCHY, record(), version)]
        async with asyncio.timeout(WELL_BEYOND_S):
            for outcome in await asyncio.gather(*calls, return_exceptions=True):
                assert isinstance(outcome, ArbiterUnanswered), outcome

    runner.run(scene())


def test_arbiter_remains_usable_after_cancelled_write(runner: asyncio.Runner, bench: Bench) -> None:
    async def scene() -> None:
        arbiter, version = await begin(bench, Trouble.HANG)
        bench.trouble("write", Trouble.HANG)
        sent = len(bench.calls())
        call = asyncio.create_task(arbiter.write(HIERARCHY, record(), version))
        async with asyncio.timeout(WELL_BEYOND_S):
            while len(bench.calls()) == sent:  # noqa: ASYNC110 (there is no event to wait for)
                await asyncio.sleep(0.01)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        await (await bench.arbiter()).write(HIERARCHY, record(), version)

    runner.run(scene())


@pytest.mark.parametrize("trouble", [Trouble.DENIED, Trouble.GONE], ids=lambda each: each.name)
@pytest.mark.parametrize("call", ["read", "write"])
def test_denied_access_or_missing_backend_raises_refusal_with_remedy(
    runner: asyncio.Runner, bench: Bench, call: Call, trouble: Trouble
) -> None:
    async def scene() -> None:
        arbiter, version = await begin(bench, trouble)
        before, sent = await held(bench), len(bench.calls())
        bench.trouble(call, trouble)
        with pytest.raises(ArbiterRefused) as caught:
            await (arbiter.read(HIERARCHY) if call == "read" else arbiter.write(HIERARCHY, record(), version))
        assert caught.value.step
        assert bench.calls()[sent:] == [call]
        assert await held(bench) == before

    runner.run(scene())
