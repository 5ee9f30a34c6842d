"""Tests that the lost requests of many hierarchies do not delay an arbiter request after an outage."""

import asyncio
import threading
from contextlib import closing
from typing import Any

import pytest

from agent.arbiters.conditional import MAX_REQUESTS
from agent.arbiters.factory import open_arbiter
from agent.aws.client import Client
from agent.config.schema.arbiter import DynamoDbParameters
from agent.core.ids import HierarchyId
from tests.aws_server import REGION, AwsServer
from tests.support.waiting import until

HIERARCHIES = 50


def test_request_after_outage_does_not_wait_for_lost_requests(
    runner: asyncio.Runner, aws_server: AwsServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    lost, released = list[str](), threading.Event()
    # Each hierarchy abandons a whole hedged call, and is about to send the last request of the next one.
    names = [HierarchyId(f"app-{number}") for number in range(HIERARCHIES)] * (2 * MAX_REQUESTS - 1)

    def call(_client: Client, operation: str, *_arguments: object) -> dict[str, Any]:
        if len(lost) < len(names):
            lost.append(operation)
            released.wait(300)
        return {}

    async def scene() -> None:
        parameters = DynamoDbParameters(table="votes")
        with closing(open_arbiter(parameters, "demo", region=REGION, dead_after_ms=600_000)) as arbiter:
            await arbiter.warm_up()
            reads = [asyncio.create_task(arbiter.read(name)) for name in names]
            try:
                await until(lambda: len(lost) == len(names))
                for read in reads:
                    read.cancel()
                results = await asyncio.gather(*map(arbiter.read, names[:HIERARCHIES]))
                assert results == [None] * HIERARCHIES
            finally:
                released.set()

    monkeypatch.setattr(Client, "call", call)
    runner.run(scene())
