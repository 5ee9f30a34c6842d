"""Tests of behavior that is specific to the DynamoDB arbiter."""

import asyncio
from contextlib import closing

import pytest

from agent.arbiters.contract import ArbiterRefusedError, ArbiterUnavailableError
from tests.arbiters.benches import CLUSTER, TABLE, DynamoDbBench
from tests.arbiters.records import HIERARCHY, record
from tests.aws_server import AwsServer, Rule


def test_dynamodb_read_requests_strong_consistency(
    runner: asyncio.Runner, aws_server: AwsServer, dynamodb: DynamoDbBench
) -> None:
    """Without `ConsistentRead`, DynamoDB may return stale data. moto is always consistent, so the test uses a
    fault rule that matches the flag.
    """

    async def scene() -> None:
        arbiter = await dynamodb.arbiter()
        aws_server.control.set_faults(
            Rule(operation=dynamodb.read, body='"ConsistentRead": true', fault="error")
        )
        with pytest.raises(ArbiterUnavailableError):
            await arbiter.read(HIERARCHY)

    runner.run(scene())


def test_read_rejects_manually_edited_item(
    runner: asyncio.Runner, aws_server: AwsServer, dynamodb: DynamoDbBench
) -> None:
    """An edited item keeps the version of its previous content, so a write based on that content would
    succeed.
    """

    async def scene() -> None:
        arbiter = await dynamodb.arbiter()
        await arbiter.write(HIERARCHY, record(), None)
        with closing(aws_server.dynamodb()) as client:
            client.update_item(
                TableName=TABLE,
                Key={"id": {"S": f"{CLUSTER}/{HIERARCHY}"}},
                UpdateExpression="SET document = :document",
                ExpressionAttributeValues={":document": {"S": "{}"}},
            )
        with pytest.raises(ArbiterRefusedError, match="version attribute does not match the digest"):
            await arbiter.read(HIERARCHY)

    runner.run(scene())
