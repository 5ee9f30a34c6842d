"""Tests that an AWS call finishes within its timeout and uses a bounded number of threads, whatever the
server does.
"""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from agent.aws import AwsError, AwsFault, AwsSession
from agent.aws.session import THREADS
from tests.aws.dripping_server import DrippingServer
from tests.aws_server import AwsServer, Rule

pytestmark = pytest.mark.slow


async def until_in_flight(session: AwsSession, calls: int) -> None:
    async with asyncio.timeout(10):
        while session.under_way != calls:  # noqa: ASYNC110 (there is no event to wait for)
            await asyncio.sleep(0.01)


def test_hung_calls_time_out_and_full_thread_pool_rejects_new_calls(
    runner: asyncio.Runner, impatient: AwsSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each response byte resets the socket's read timeout, so only the session's overall timeout can end the
    call.
    """

    async def scene() -> None:
        calls = [impatient.ec2("describe_route_tables") for _ in range(THREADS)]
        for error in await asyncio.gather(*calls, return_exceptions=True):
            assert isinstance(error, AwsError), error
            assert (error.kind, error.code) == (AwsFault.NETWORK, "TimedOut")
        assert impatient.under_way == THREADS
        with pytest.raises(
            AwsError,
            match=f"the request was not sent because {THREADS} earlier AWS calls are still in progress",
        ):
            await impatient.ec2("describe_route_tables")

    with DrippingServer(b"HTTP/1.1 200 OK\r\n" + b"X: y\r\n" * 1_000, every_s=0.05) as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", server.url)
        runner.run(scene())
    runner.run(until_in_flight(impatient, 0))


def test_thread_start_failure_does_not_leak_call_slots(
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


def test_cancelled_call_holds_slot_until_its_thread_finishes(
    runner: asyncio.Runner, aws_server: AwsServer, impatient: AwsSession
) -> None:
    async def scene() -> None:
        await impatient.load("ec2")
        aws_server.control.set_faults(Rule(operation="ec2:DescribeVpcs", fault="hang"))
        call = asyncio.create_task(impatient.ec2("describe_vpcs"))
        await until_in_flight(impatient, 1)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        assert impatient.under_way == 1
        await until_in_flight(impatient, 0)

    runner.run(scene())
