"""Tests that timeouts grow until a slow API's responses arrive, and stay within the caller's time budget."""

import asyncio
import time
from contextlib import closing

import pytest

from agent.aws import AwsError, AwsSession, timeouts
from agent.aws.timeouts import Timeouts, TimeoutScale, budget_per_call_s, time_budget
from recovery_kits.aws.retry import with_retries
from tests.aws_server import REGION, AwsServer, Rule


def test_scale_doubles_up_to_its_maximum_and_then_restarts() -> None:
    scale, factors = TimeoutScale(5), list[float]()
    for _ in range(5):
        factors.append(scale.factor)
        for _concurrent_call in range(3):
            scale.record_timeout(factors[-1])
    assert factors == [1, 2, 4, 5, 1]


def test_scale_outlasts_fast_responses_but_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    scale = TimeoutScale(8)
    scale.record_response(3)
    scale.record_response(0.01)
    assert scale.factor == 6
    monkeypatch.setattr(timeouts, "HOLD_S", 0.0)
    scale.record_response(3)
    assert scale.factor == 1


def test_timeouts_stay_between_configured_values_and_share_of_budget() -> None:
    configured = Timeouts(1, 2, 3.5)
    assert configured.scaled(8, budget_per_call_s()) == configured
    with time_budget(60):
        grown = configured.scaled(8, budget_per_call_s())
    assert grown.connect_s == 8
    assert 3.5 <= grown.read_s == grown.total_s <= 10


@pytest.mark.slow
def test_retries_outlast_api_that_is_slower_than_read_timeout(
    runner: asyncio.Runner, aws_server: AwsServer
) -> None:
    async def scene(session: AwsSession) -> None:
        with pytest.raises(AwsError):
            await session.ec2("describe_vpcs")
        with time_budget(600):
            for _ in range(2):  # The agent repeats an action whose result is unknown.
                try:
                    assert (await with_retries(lambda: session.ec2("describe_vpcs")))["Vpcs"]
                except AwsError:
                    continue
                return
        pytest.fail("the timeout did not grow")

    aws_server.control.set_faults(Rule(operation="ec2:DescribeVpcs", delay_after_s=0.5))
    with closing(AwsSession(REGION, read_timeout_ms=200, lease_ms=30_000)) as session:
        runner.run(scene(session))


def test_close_aborts_call_that_waits_for_response(runner: asyncio.Runner, aws_server: AwsServer) -> None:
    async def scene() -> None:
        await session.load("ec2")
        call = asyncio.create_task(session.ec2("describe_vpcs"))
        async with asyncio.timeout(60):
            while not aws_server.control.journal():  # noqa: ASYNC110 (there is no event to wait for)
                await asyncio.sleep(0.02)
        session.close()
        await asyncio.wait([call])

    aws_server.control.set_faults(Rule(operation="ec2:DescribeVpcs", fault="hang"))
    session = AwsSession(REGION, read_timeout_ms=600_000)
    runner.run(scene())
    started_s = time.monotonic()
    session._threads.shutdown(wait=True)
    assert time.monotonic() - started_s < 20, "the thread waited for the response"
