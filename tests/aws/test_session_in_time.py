"""A call ends in time, and costs a bounded number of threads, whatever the server does."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from agent.aws import AwsError, AwsFault, AwsSession
from agent.aws.session import THREADS
from tests.aws.dripping_server import Dripping
from tests.aws_server import AwsServer, Rule


async def until_under_way(session: AwsSession, calls: int) -> None:
    async with asyncio.timeout(10):
        while session.under_way != calls:  # noqa: ASYNC110 (it tells nobody)
            await asyncio.sleep(0.01)


def test_a_call_ends_in_time_though_its_thread_hangs_and_no_more_threads_than_there_are_do(
    runner: asyncio.Runner, impatient: AwsSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each byte of the reply restarts the read time-out: only the session's own limit ends the call."""

    async def scene() -> None:
        calls = [impatient.ec2("describe_route_tables") for _ in range(THREADS)]
        for error in await asyncio.gather(*calls, return_exceptions=True):
            assert isinstance(error, AwsError), error
            assert (error.kind, error.code) == (AwsFault.NETWORK, "TimedOut")
        assert impatient.under_way == THREADS
        with pytest.raises(AwsError, match=f"not sent: {THREADS} earlier calls still wait for an answer"):
            await impatient.ec2("describe_route_tables")

    with Dripping(b"HTTP/1.1 200 OK\r\n" + b"X: y\r\n" * 1_000, every_s=0.05) as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", server.url)
        runner.run(scene())
    runner.run(until_under_way(impatient, 0))


def test_a_machine_without_threads_costs_a_session_none_of_its_slots(
    runner: asyncio.Runner, session: AwsSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    def none_left(*_: object) -> None:
        raise RuntimeError("can't start new thread")

    async def scene() -> None:
        await session.ec2("describe_vpcs")
        with monkeypatch.context() as patch:
            patch.setattr(ThreadPoolExecutor, "submit", none_left)
            for _ in range(THREADS):
                with pytest.raises(AwsError, match="can't start new thread") as caught:
                    await session.ec2("describe_vpcs")
                assert caught.value.unanswered
        await session.ec2("describe_vpcs")

    runner.run(scene())


def test_a_cancelled_call_keeps_its_slot_until_its_thread_ends(
    runner: asyncio.Runner, aws_server: AwsServer, impatient: AwsSession
) -> None:
    async def scene() -> None:
        await impatient.load("ec2")
        aws_server.control.set_faults(Rule(operation="ec2:DescribeVpcs", fault="hang"))
        call = asyncio.create_task(impatient.ec2("describe_vpcs"))
        await until_under_way(impatient, 1)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        assert impatient.under_way == 1
        await until_under_way(impatient, 0)

    runner.run(scene())
