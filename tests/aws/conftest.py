import asyncio
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from agent.aws import AwsSession
from agent.aws import session as session_module
from tests.aws_server import REGION, AwsServer, MetadataServer, Profile
from tests.aws_server.fixtures import aws_process, aws_server, only_loopback, world

__all__ = ["aws_process", "aws_server", "only_loopback", "world"]

# Generous timeouts for sessions whose calls should get a response, because the test host may be busy.
LONG_TIMEOUTS: dict[str, Any] = {"connect_timeout_ms": 30_000, "read_timeout_ms": 30_000}
LOOPBACK_MAC = "00:00:00:00:00:00"  # The MAC address of `lo`, which exists on every host.


@pytest.fixture
def runner() -> Iterator[asyncio.Runner]:
    with asyncio.Runner() as runner:
        yield runner


@pytest.fixture
def session(aws_server: AwsServer) -> Iterator[AwsSession]:
    """Yield an AWS session that calls the fake AWS server, unless the test overrides the endpoint before its
    first call.
    """
    with closing(AwsSession(REGION, **LONG_TIMEOUTS)) as session:
        yield session


@pytest.fixture
def imds(only_loopback: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[MetadataServer]:
    profile = Profile(
        instance_id="i-0a",
        availability_zone=f"{REGION}a",
        region=REGION,
        interfaces={LOOPBACK_MAC: "eni-0a", "02:00:00:00:00:0b": "eni-0b"},
    )
    monkeypatch.setattr(session_module, "METADATA_TIMEOUT_S", 10.0)
    monkeypatch.setattr(session_module, "METADATA_TOTAL_TIMEOUT_S", 30.0)
    with MetadataServer(profile) as server:
        monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", server.url)
        yield server


@pytest.fixture
def impatient(aws_server: AwsServer) -> Iterator[AwsSession]:
    """Yield an AWS session with short timeouts. The read timeout still exceeds garbage collection pauses (up
    to 0.4 s).
    """
    with closing(AwsSession(REGION, connect_timeout_ms=300, read_timeout_ms=1_000)) as session:
        yield session
