"""Tests of DynamoDB and S3 calls through the AWS session: retries, error classification and response size."""

import asyncio
import time
from contextlib import closing
from typing import Any

import pytest

from agent.aws import AwsError, AwsFault, AwsSession
from agent.aws.client import MAX_BODY_BYTES, Client
from agent.aws.credentials import CachedCredentials
from agent.aws.setup import CallLimits
from recovery_kits.contract import Service
from tests.aws_server import REGION, AwsServer, Rule

pytestmark = pytest.mark.slow

BUCKET, KEY = "example", "a"
READ: dict[Service, dict[str, Any]] = {
    "dynamodb": {"operation": "get_item", "TableName": "votes", "Key": {"id": {"S": "a"}}},
    "s3": {"operation": "get_object", "Bucket": BUCKET, "Key": KEY},
}


@pytest.fixture
def session(runner: asyncio.Runner, session: AwsSession) -> AwsSession:
    for service in READ:
        runner.run(session.load(service))
    return session


def expect_error(runner: asyncio.Runner, session: AwsSession, service: Service) -> AwsError:
    with pytest.raises(AwsError) as caught:
        runner.run(session.call(service, **READ[service]))
    return caught.value


@pytest.mark.parametrize("service", ["dynamodb", "s3"])
def test_dynamodb_and_s3_calls_are_not_retried(
    runner: asyncio.Runner, aws_server: AwsServer, session: AwsSession, service: Service
) -> None:
    aws_server.control.set_faults(Rule(fault="error", status=500, code="InternalServerError"))
    assert expect_error(runner, session, service).kind is AwsFault.SERVER
    assert len(aws_server.control.journal()) == 1


@pytest.mark.parametrize(
    ("service", "status", "code", "kind"),
    [
        ("dynamodb", 400, "ProvisionedThroughputExceededException", AwsFault.THROTTLED),
        ("dynamodb", 400, "ThrottlingException", AwsFault.THROTTLED),
        ("dynamodb", 400, "AccessDeniedException", AwsFault.AUTH),
        ("dynamodb", 400, "UnrecognizedClientException", AwsFault.AUTH),
        ("dynamodb", 400, "InvalidSignatureException", AwsFault.AUTH),
        ("dynamodb", 400, "ResourceNotFoundException", AwsFault.NOT_FOUND),
        ("dynamodb", 400, "ReplicatedWriteConflictException", AwsFault.SERVER),
        ("dynamodb", 400, "ConditionalCheckFailedException", AwsFault.REFUSED),
        ("s3", 503, "SlowDown", AwsFault.THROTTLED),
        ("s3", 403, "AccessDenied", AwsFault.AUTH),
        ("s3", 403, "InvalidAccessKeyId", AwsFault.AUTH),
        ("s3", 403, "RequestTimeTooSkewed", AwsFault.AUTH),
        ("s3", 404, "NoSuchKey", AwsFault.NOT_FOUND),
        ("s3", 404, "NoSuchBucket", AwsFault.NOT_FOUND),
        ("s3", 409, "ConditionalRequestConflict", AwsFault.SERVER),
        ("s3", 400, "RequestTimeout", AwsFault.SERVER),
        ("s3", 412, "PreconditionFailed", AwsFault.REFUSED),
    ],
)
def test_dynamodb_and_s3_errors_are_classified_by_fault_kind(
    runner: asyncio.Runner,
    aws_server: AwsServer,
    session: AwsSession,
    service: Service,
    status: int,
    code: str,
    kind: AwsFault,
) -> None:
    aws_server.control.set_faults(Rule(fault="error", status=status, code=code))
    error = expect_error(runner, session, service)
    assert (error.kind, error.code) == (kind, code)


@pytest.mark.parametrize("length", [0, 5, MAX_BODY_BYTES, MAX_BODY_BYTES + 1])
def test_s3_body_is_returned_as_bytes_truncated_to_maximum(
    runner: asyncio.Runner, aws_server: AwsServer, session: AwsSession, length: int
) -> None:
    with closing(aws_server.s3()) as client:
        client.create_bucket(
            Bucket=BUCKET, CreateBucketConfiguration={"LocationConstraint": "ap-northeast-1"}
        )
        client.put_object(Bucket=BUCKET, Key=KEY, Body=b"x" * length)
    for _ in range(2):  # The second call shows that the connection is still usable.
        answer = runner.run(session.call("s3", **READ["s3"]))
        assert answer["Body"] == b"x" * min(length, MAX_BODY_BYTES)


def test_client_created_after_caller_timeout_is_reused(
    runner: asyncio.Runner, aws_server: AwsServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, an arbiter whose call timeout is shorter than client creation on a busy host would never
    succeed.
    """
    loads = list[str]()
    begin = Client.__init__

    def slowly(
        self: Client, service: str, region: str, credentials: CachedCredentials, limits: CallLimits
    ) -> None:
        loads.append(service)
        time.sleep(0.2)
        begin(self, service, region, credentials, limits)

    monkeypatch.setattr(Client, "__init__", slowly)

    async def scene(session: AwsSession) -> None:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(session.load("dynamodb"), 0.05)
        async with asyncio.timeout(20):
            while session.under_way:  # noqa: ASYNC110 (there is no event to wait for)
                await asyncio.sleep(0.01)
        await session.load("dynamodb")

    with closing(AwsSession(REGION)) as session:
        runner.run(scene(session))
    assert loads == ["dynamodb"]


def test_denied_call_stays_in_the_access_log_until_aws_answers_it(
    runner: asyncio.Runner, aws_server: AwsServer, session: AwsSession
) -> None:
    aws_server.control.set_faults(Rule(fault="error", status=400, code="AccessDeniedException"))
    error = expect_error(runner, session, "dynamodb")
    (failure,) = session.access_log.list_failures()
    assert (failure.kind, failure.operation, failure.code) == ("aws-denied", error.operation, error.code)
    aws_server.control.set_faults(Rule(fault="error", status=400, code="ResourceNotFoundException"))
    expect_error(runner, session, "dynamodb")
    assert session.access_log.list_failures() == []
