"""Tests of the client-side rate limit, which keeps one faulty kit from causing AWS to throttle all other
callers.
"""

import asyncio
from collections.abc import Iterator
from contextlib import closing

import pytest

from agent.aws import AwsError, AwsFault, AwsSession
from agent.aws.rate_limit import ROUTE53, Rate, TokenBucket
from recovery_kits.contract import ALWAYS
from tests.aws.conftest import LONG_TIMEOUTS
from tests.aws_server import REGION, AwsServer, World

pytestmark = pytest.mark.slow

SLOW = Rate(burst=3, per_s=0.1)  # The fourth call would have to wait for ten seconds.


class Clock:
    def __init__(self) -> None:
        self.at_s = 100.0

    def __call__(self) -> float:
        return self.at_s


def test_token_bucket_allows_burst_then_paces_calls() -> None:
    bucket = TokenBucket(Rate(burst=2, per_s=4.0), clock := Clock())
    assert [bucket.take(2.0) for _ in range(5)] == [0.0, 0.0, 0.25, 0.5, 0.75]
    clock.at_s += 1.0
    assert bucket.take(2.0) == 0.0


def test_token_bucket_refills_only_up_to_burst_size() -> None:
    bucket = TokenBucket(Rate(burst=2, per_s=4.0), clock := Clock())
    clock.at_s += 3_600.0
    assert [bucket.take(0.0) for _ in range(3)] == [0.0, 0.0, None]


def test_rejected_take_consumes_no_token() -> None:
    bucket = TokenBucket(Rate(burst=1, per_s=1.0), clock := Clock())
    bucket.take(0.0)
    assert [bucket.take(0.5) for _ in range(100)] == [None] * 100
    clock.at_s += 1.0
    assert bucket.take(0.0) == 0.0


@pytest.fixture
def session(aws_server: AwsServer) -> Iterator[AwsSession]:
    with closing(AwsSession(REGION, reads=SLOW, **LONG_TIMEOUTS)) as session:
        yield session


def test_excess_reads_are_throttled_locally_without_blocking_writes(
    runner: asyncio.Runner, aws_server: AwsServer, session: AwsSession, world: World
) -> None:
    async def scene() -> list[object]:
        reads = [session.ec2("describe_route_tables") for _ in range(5)]
        answers: list[object] = await asyncio.gather(*reads, return_exceptions=True)
        await session.ec2(
            "replace_route",
            authority=ALWAYS,
            RouteTableId=world.route_tables[0],
            DestinationCidrBlock=world.destination,
            NetworkInterfaceId=world.node("db-02").interfaces[0].id,
        )
        return answers

    refused = [each for each in runner.run(scene()) if isinstance(each, AwsError)]
    assert [each.kind for each in refused] == [AwsFault.THROTTLED] * 2
    assert "this agent's rate limit of 0.1 ec2 read requests per second" in str(refused[0])
    assert refused[0].passing
    journal = [call.operation for call in aws_server.control.journal()]
    assert journal == ["ec2:DescribeRouteTables"] * 3 + ["ec2:ReplaceRoute"]


def test_route53_reads_and_writes_share_one_rate_limit(runner: asyncio.Runner, aws_server: AwsServer) -> None:
    assert ROUTE53.per_s <= 10 / 5  # All nodes of all clusters in the account share ten calls per second.
    with closing(AwsSession(REGION, route53=SLOW, **LONG_TIMEOUTS)) as session:
        for _ in range(3):
            runner.run(session.call("route53", "list_hosted_zones"))
        with pytest.raises(AwsError, match="this agent's rate limit"):
            runner.run(
                session.call(
                    "route53", "create_hosted_zone", authority=ALWAYS, Name="a.example", CallerReference="1"
                )
            )


def test_rate_limit_is_per_service_and_exempts_dynamodb(
    runner: asyncio.Runner, aws_server: AwsServer, session: AwsSession
) -> None:
    async def scene() -> None:
        for _ in range(3):
            await session.ec2("describe_vpcs")
            await session.call("route53", "list_hosted_zones")
        for _ in range(10):
            await session.call("dynamodb", "list_tables")

    runner.run(scene())
    assert len(aws_server.control.journal("dynamodb:ListTables")) == 10


def test_call_waits_for_token_when_delay_is_short(
    runner: asyncio.Runner, aws_server: AwsServer, session: AwsSession
) -> None:
    async def scene(quick: AwsSession) -> None:
        for _ in range(5):
            await quick.ec2("describe_vpcs")

    with closing(AwsSession(REGION, reads=Rate(burst=1, per_s=20.0), **LONG_TIMEOUTS)) as quick:
        runner.run(scene(quick))
    calls = [call.at_s for call in aws_server.control.journal("ec2:DescribeVpcs")]
    assert len(calls) == 5
    assert calls[-1] - calls[0] >= 3 / 20  # Four waits of 1/20 s, less a margin for clock granularity.
