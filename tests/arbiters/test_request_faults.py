"""Tests of lost, delayed, throttled and rejected arbiter requests: the caller's result and the stored
record.
"""

import asyncio

import pytest

from agent.arbiters.conditional import ConditionalArbiter
from agent.arbiters.contract import (
    ArbiterRefusedError,
    ArbiterUnavailableError,
    Record,
    Version,
    WriteConflictError,
)
from tests.arbiters.benches import Bench
from tests.arbiters.fake import TIMEOUT_FAULTS, Call, StoreFault
from tests.arbiters.records import HIERARCHY, NODE_A, NODE_B, record

pytestmark = pytest.mark.slow

TEST_TIMEOUT_S = 30.0  # Longer than any call should take, and a tenth of the duration of a hang fault.

first_and_next = pytest.mark.parametrize("first", [True, False], ids=["first", "next"])


async def prepare(
    bench: Bench, trouble: StoreFault | None = None, *, first: bool = False
) -> tuple[ConditionalArbiter, Version | None]:
    """Return an arbiter client and the record's current version, after writing an initial record unless
    `first` is set.

    The client has a short request timeout only if the fault prevents a response.
    """
    version = None if first else await (await bench.arbiter()).write(HIERARCHY, record(NODE_B), None)
    return await (bench.short_request_arbiter() if trouble in TIMEOUT_FAULTS else bench.arbiter(1)), version


async def stored_record(bench: Bench) -> Record | None:
    """Remove all injected faults and return the record that the arbiter stores."""
    bench.clear_faults()
    found = await (await bench.arbiter()).read(HIERARCHY)
    return found and found[0]


@first_and_next
@pytest.mark.parametrize(
    "trouble", [StoreFault.LOST_AFTER, StoreFault.SLOW_ANSWER], ids=lambda each: each.name
)
def test_applied_write_with_lost_response_succeeds_after_read_back(
    runner: asyncio.Runner, bench: Bench, first: bool, trouble: StoreFault
) -> None:
    async def scene() -> None:
        arbiter, version = await prepare(bench, trouble, first=first)
        vote = record(NODE_A, term=2)
        bench.inject_fault("write", trouble)
        version = await arbiter.write(HIERARCHY, vote, version)
        assert await stored_record(bench) == vote
        # The returned version is valid for a renewal.
        await (await bench.arbiter()).write(HIERARCHY, record(NODE_A, term=2), version)

    runner.run(scene())


@first_and_next
@pytest.mark.parametrize(
    "trouble",
    [StoreFault.LOST_BEFORE, StoreFault.BROKEN, StoreFault.CONTENDED, StoreFault.HANG],
    ids=lambda each: each.name,
)
def test_unanswered_unapplied_write_is_reported_as_possibly_pending(
    runner: asyncio.Runner, bench: Bench, first: bool, trouble: StoreFault
) -> None:
    async def scene() -> None:
        arbiter, version = await prepare(bench, trouble, first=first)
        before, sent = await stored_record(bench), len(bench.calls())
        bench.inject_fault("write", trouble)
        with pytest.raises(ArbiterUnavailableError, match="may still be applied later"):
            await arbiter.write(HIERARCHY, record(NODE_A, term=2), version)
        assert bench.calls()[sent + 0 :] == ["write", "read"]  # The write is read back but not retried.
        assert await stored_record(bench) == before
        await (await bench.arbiter()).write(HIERARCHY, record(NODE_A, term=2), version)

    runner.run(scene())


@first_and_next
def test_write_arriving_after_timeout_is_visible_to_later_read(
    runner: asyncio.Runner, bench: Bench, first: bool
) -> None:
    async def scene() -> None:
        arbiter, version = await prepare(bench, StoreFault.LATE, first=first)
        vote = record(NODE_A, term=2)
        bench.inject_fault("write", StoreFault.LATE)
        with pytest.raises(ArbiterUnavailableError, match="may still be applied later"):
            await arbiter.write(HIERARCHY, vote, version)
        assert await stored_record(bench) != vote
        await bench.deliver_late_writes()
        assert await stored_record(bench) == vote

    runner.run(scene())


@first_and_next
def test_late_write_does_not_overwrite_newer_record(
    runner: asyncio.Runner, bench: Bench, first: bool
) -> None:
    async def scene() -> None:
        arbiter, version = await prepare(bench, StoreFault.LATE, first=first)
        bench.inject_fault("write", StoreFault.LATE)
        with pytest.raises(ArbiterUnavailableError):
            await arbiter.write(HIERARCHY, record(NODE_A, term=2), version)
        taken = record(NODE_B, term=3)
        await (await bench.arbiter()).write(HIERARCHY, taken, version)
        await bench.deliver_late_writes()
        assert await stored_record(bench) == taken

    runner.run(scene())


@pytest.mark.parametrize(
    "trouble", [StoreFault.LOST_BEFORE, StoreFault.BROKEN, StoreFault.CONTENDED], ids=lambda each: each.name
)
def test_unanswered_write_is_conflict_if_another_record_is_stored(
    runner: asyncio.Runner, bench: Bench, trouble: StoreFault
) -> None:
    async def scene() -> None:
        arbiter, version = await prepare(bench, trouble)
        taken = record(NODE_B, term=2)
        new_version = await arbiter.write(HIERARCHY, taken, version)
        bench.inject_fault("write", trouble)
        with pytest.raises(WriteConflictError) as caught:
            await arbiter.write(HIERARCHY, record(NODE_A, term=2), version)
        assert (caught.value.record, caught.value.version) == (taken, new_version)

    runner.run(scene())


@pytest.mark.parametrize("trouble", [None, StoreFault.LOST_AFTER], ids=["refused", "lost"])
def test_write_reports_arbiter_unavailable_if_read_back_fails(
    runner: asyncio.Runner, bench: Bench, trouble: StoreFault | None
) -> None:
    async def scene() -> None:
        arbiter, version = await prepare(bench, trouble)
        if trouble:
            bench.inject_fault("write", trouble)
        bench.inject_fault("read", StoreFault.BROKEN)
        with pytest.raises(ArbiterUnavailableError, match="cannot read the arbiter's record to check"):
            await arbiter.write(HIERARCHY, record(), version if trouble else None)

    runner.run(scene())


@pytest.mark.parametrize("call", ["read", "write"])
def test_throttled_request_reports_unavailable_without_further_requests(
    runner: asyncio.Runner, bench: Bench, call: Call
) -> None:
    async def scene() -> None:
        arbiter, version = await prepare(bench)
        before, sent = await stored_record(bench), len(bench.calls())
        bench.inject_fault(call, StoreFault.THROTTLED)
        with pytest.raises(ArbiterUnavailableError):
            await (arbiter.read(HIERARCHY) if call == "read" else arbiter.write(HIERARCHY, record(), version))
        assert bench.calls()[sent:] == [call]
        assert await stored_record(bench) == before

    runner.run(scene())


@pytest.mark.parametrize("trouble", [StoreFault.BROKEN, StoreFault.LOST_BEFORE], ids=lambda each: each.name)
def test_failed_read_reports_unavailable_without_retry(
    runner: asyncio.Runner, bench: Bench, trouble: StoreFault
) -> None:
    async def scene() -> None:
        arbiter, _version = await prepare(bench, trouble)
        sent = len(bench.calls())
        bench.inject_fault("read", trouble)
        with pytest.raises(ArbiterUnavailableError):
            await arbiter.read(HIERARCHY)
        assert bench.calls()[sent:] == ["read"]

    runner.run(scene())


def test_calls_time_out_when_all_requests_hang(runner: asyncio.Runner, bench: Bench) -> None:
    async def scene() -> None:
        _arbiter, version = await prepare(bench)
        arbiter = await bench.short_call_arbiter()
        bench.inject_fault("read", StoreFault.HANG, None)
        bench.inject_fault("write", StoreFault.HANG, None)
        calls = [arbiter.read(HIERARCHY), arbiter.write(HIERARCHY, record(), version)]
        async with asyncio.timeout(TEST_TIMEOUT_S):
            for outcome in await asyncio.gather(*calls, return_exceptions=True):
                assert isinstance(outcome, ArbiterUnavailableError), outcome

    runner.run(scene())


def test_arbiter_remains_usable_after_cancelled_write(runner: asyncio.Runner, bench: Bench) -> None:
    async def scene() -> None:
        arbiter, version = await prepare(bench, StoreFault.HANG)
        bench.inject_fault("write", StoreFault.HANG)
        sent = len(bench.calls())
        call = asyncio.create_task(arbiter.write(HIERARCHY, record(), version))
        async with asyncio.timeout(TEST_TIMEOUT_S):
            while len(bench.calls()) == sent:  # noqa: ASYNC110 (there is no event to wait for)
                await asyncio.sleep(0.01)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        await (await bench.arbiter()).write(HIERARCHY, record(), version)

    runner.run(scene())


@pytest.mark.parametrize("trouble", [StoreFault.DENIED, StoreFault.GONE], ids=lambda each: each.name)
@pytest.mark.parametrize("call", ["read", "write"])
def test_denied_access_or_missing_backend_raises_refusal_with_remedy(
    runner: asyncio.Runner, bench: Bench, call: Call, trouble: StoreFault
) -> None:
    async def scene() -> None:
        arbiter, version = await prepare(bench, trouble)
        before, sent = await stored_record(bench), len(bench.calls())
        bench.inject_fault(call, trouble)
        with pytest.raises(ArbiterRefusedError) as caught:
            await (arbiter.read(HIERARCHY) if call == "read" else arbiter.write(HIERARCHY, record(), version))
        assert caught.value.remedy
        assert bench.calls()[sent:] == [call]
        assert await stored_record(bench) == before

    runner.run(scene())
