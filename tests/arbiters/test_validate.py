"""Tests of the arbiter's `validate`, through which `kage check` reports problems in advance, and of
`open_arbiter`.
"""

import asyncio
import socket
import threading
from contextlib import closing

import pytest

from agent.arbiters.contract import ArbiterRefusedError, ArbiterUnavailableError
from agent.arbiters.factory import call_timeout_s, open_arbiter
from agent.config.schema.arbiter import DynamoDbParameters, S3Parameters
from tests.arbiters.benches import (
    BUCKET,
    CLUSTER,
    TABLE,
    AwsBench,
    Bench,
)
from tests.arbiters.fake import Call, ScriptedArbiter, ScriptedStore, StoreFault
from tests.arbiters.records import HIERARCHY, record
from tests.aws_server import REGION, AwsServer

LIST_OBJECTS = f"s3:ListBucket on {BUCKET}, without which S3 reports a missing object as access denied"


def test_validate_of_healthy_arbiter_finds_nothing_and_preserves_records(
    runner: asyncio.Runner, bench: Bench
) -> None:
    async def scene() -> None:
        one, other = await bench.arbiter(0), await bench.arbiter(1)
        vote = record()
        version = await one.write(HIERARCHY, vote, None)
        for found in await asyncio.gather(one.validate(), other.validate()):
            assert found == []
        assert await other.validate() == []
        assert await one.read(HIERARCHY) == (vote, version)

    runner.run(scene())


def test_validate_detects_store_that_ignores_write_conditions(runner: asyncio.Runner) -> None:
    """On such a store, for example an older S3-compatible service, two nodes could both believe that they
    hold the vote.
    """
    [finding] = runner.run(ScriptedArbiter(ScriptedStore(enforces_conditions=False)).validate())
    assert "the write condition was not met" in finding.problem


@pytest.mark.parametrize("call", ["read", "write"])
@pytest.mark.parametrize("trouble", list(StoreFault), ids=lambda each: each.name)
def test_validate_reports_each_fault_as_finding_without_raising(
    runner: asyncio.Runner, call: Call, trouble: StoreFault
) -> None:
    arbiter = ScriptedArbiter(timeout_s=0.05)
    arbiter.store.inject_fault(call, trouble, None)
    [finding] = runner.run(arbiter.validate())
    assert finding.problem
    assert finding.remedy


@pytest.mark.parametrize(
    ("place", "call", "says"),
    [
        ("dynamodb", "read", f"grant dynamodb:GetItem to the node's role on the table {TABLE}"),
        ("dynamodb", "write", f"grant dynamodb:PutItem to the node's role on the table {TABLE}"),
        (
            "s3",
            "read",
            f"grant s3:GetObject to the node's role on {BUCKET}/kagemusha/*, and {LIST_OBJECTS}",
        ),
        ("s3", "write", f"grant s3:PutObject to the node's role on {BUCKET}/kagemusha/*"),
    ],
)
def test_remedy_names_missing_iam_permission(
    runner: asyncio.Runner, request: pytest.FixtureRequest, place: str, call: Call, says: str
) -> None:
    async def scene(bench: AwsBench) -> None:
        arbiter = await bench.arbiter()
        bench.inject_fault(call, StoreFault.DENIED, None)
        with pytest.raises(ArbiterRefusedError, match="AccessDenied") as caught:
            await (arbiter.read(HIERARCHY) if call == "read" else arbiter.write(HIERARCHY, record(), None))
        assert caught.value.remedy == says
        [finding] = await arbiter.validate()
        assert finding.remedy == says

    runner.run(scene(request.getfixturevalue(place)))


@pytest.mark.parametrize(
    ("parameters", "says"),
    [
        (DynamoDbParameters(table="no-such-table"), "create the table no-such-table"),
        (S3Parameters(bucket="no-such-bucket"), "create the bucket no-such-bucket"),
    ],
    ids=["dynamodb", "s3"],
)
def test_remedy_names_missing_table_or_bucket(
    runner: asyncio.Runner, aws_server: AwsServer, parameters: DynamoDbParameters | S3Parameters, says: str
) -> None:
    async def scene() -> None:
        with closing(open_arbiter(parameters, CLUSTER, region=REGION, dead_after_ms=30_000)) as arbiter:
            for attempt in (arbiter.read(HIERARCHY), arbiter.write(HIERARCHY, record(), None)):
                with pytest.raises(ArbiterRefusedError) as caught:
                    await attempt
                assert says in caught.value.remedy
            [finding] = await arbiter.validate()
            assert says in finding.remedy

    runner.run(scene())


def test_vote_requests_run_in_dedicated_threads(runner: asyncio.Runner, aws_server: AwsServer) -> None:
    preceding = list[str]()

    async def scene() -> None:
        opened = open_arbiter(
            DynamoDbParameters(table="no-such-table"),
            CLUSTER,
            region=REGION,
            dead_after_ms=30_000,
            thread_setup=lambda: preceding.append(threading.current_thread().name),
        )
        with closing(opened) as arbiter:
            await arbiter.warm_up()
            assert preceding == []  # Client creation is not urgent, so it does not use the vote threads.
            with pytest.raises(ArbiterRefusedError):
                await arbiter.read(HIERARCHY)

    runner.run(scene())
    assert preceding == ["aws-first_0"]


@pytest.mark.parametrize(
    ("dead_after_ms", "seconds"), [(300, 0.2), (2_000, 2 / 3), (10_000, 10 / 3), (60_000, 5)]
)
def test_call_timeout_is_third_of_dead_after_within_bounds(dead_after_ms: int, seconds: float) -> None:
    assert call_timeout_s(dead_after_ms) == pytest.approx(seconds)


def test_validate_detects_table_with_wrong_partition_key(
    runner: asyncio.Runner, aws_server: AwsServer
) -> None:
    with closing(aws_server.dynamodb()) as client:
        client.create_table(
            TableName="of-another-kind",
            KeySchema=[{"AttributeName": "name", "KeyType": "HASH"}],
            AttributeDefinitions=[{"AttributeName": "name", "AttributeType": "S"}],
            BillingMode="PAY_PER_REQUEST",
        )
    parameters = DynamoDbParameters(table="of-another-kind")

    async def scene() -> None:
        with closing(open_arbiter(parameters, CLUSTER, region=REGION, dead_after_ms=30_000)) as arbiter:
            [finding] = await arbiter.validate()
        assert "must have the partition key id" in finding.remedy

    runner.run(scene())


@pytest.mark.parametrize(
    "parameters", [DynamoDbParameters(table=TABLE), S3Parameters(bucket=BUCKET)], ids=["dynamodb", "s3"]
)
def test_refused_connection_reports_arbiter_unavailable(
    runner: asyncio.Runner,
    aws_server: AwsServer,
    monkeypatch: pytest.MonkeyPatch,
    parameters: DynamoDbParameters | S3Parameters,
) -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as server:
        port = server.getsockname()[1]
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{port}")

    async def scene() -> None:
        with closing(open_arbiter(parameters, CLUSTER, region=REGION, dead_after_ms=30_000)) as arbiter:
            for attempt in (arbiter.read(HIERARCHY), arbiter.write(HIERARCHY, record(), None)):
                with pytest.raises(ArbiterUnavailableError):
                    await attempt
            [finding] = await arbiter.validate()
            assert "is not responding" in finding.problem

    runner.run(scene())


@pytest.mark.parametrize("place", ["dynamodb", "s3"])
def test_clusters_sharing_table_or_bucket_have_separate_records(
    runner: asyncio.Runner, request: pytest.FixtureRequest, place: str
) -> None:
    bench: AwsBench = request.getfixturevalue(place)

    async def scene() -> None:
        one, other = (
            open_arbiter(bench.parameters, name, region=REGION, dead_after_ms=30_000)
            for name in (CLUSTER, "reports")
        )
        with closing(one), closing(other):
            await one.warm_up()
            await other.warm_up()
            await one.write(HIERARCHY, record(), None)
            assert await other.read(HIERARCHY) is None

    runner.run(scene())
