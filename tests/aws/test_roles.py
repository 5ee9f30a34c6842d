"""Tests of calls under an assumed role: each role has its own credentials, and errors name the role."""

import asyncio
from collections.abc import Iterator
from contextlib import closing

import pytest

from agent.aws import AwsError, AwsFault, AwsSession
from tests.aws.conftest import LONG_TIMEOUTS
from tests.aws_server import REGION, AwsServer, Rule
from tests.aws_server.fixtures import KEY

pytestmark = pytest.mark.slow

NETWORK_ROLE = "arn:aws:iam::123456789012:role/network"
DNS_ROLE = "arn:aws:iam::210987654321:role/dns"


@pytest.fixture
def session(aws_server: AwsServer) -> Iterator[AwsSession]:
    with closing(AwsSession(REGION, name="demo cluster/db-01", **LONG_TIMEOUTS)) as session:
        yield session


def describe_route_tables(runner: asyncio.Runner, session: AwsSession, role: str | None) -> None:
    runner.run(session.ec2("describe_route_tables", role=role))


def expect_error(runner: asyncio.Runner, session: AwsSession) -> AwsError:
    with pytest.raises(AwsError) as caught:
        describe_route_tables(runner, session, NETWORK_ROLE)
    return caught.value


def test_role_is_assumed_once_and_its_credentials_sign_calls(
    runner: asyncio.Runner, aws_server: AwsServer, session: AwsSession
) -> None:
    for role in (NETWORK_ROLE, NETWORK_ROLE, None, DNS_ROLE):
        describe_route_tables(runner, session, role)
    calls = aws_server.control.journal()
    assert [call.operation for call in calls if call.key == KEY] == [
        "sts:AssumeRole",
        "ec2:DescribeRouteTables",
        "sts:AssumeRole",
    ]
    assert [call.operation for call in calls if call.key != KEY] == ["ec2:DescribeRouteTables"] * 3
    assert len({call.key for call in calls}) == 3


def test_role_session_name_identifies_cluster_and_node(
    runner: asyncio.Runner, aws_server: AwsServer, session: AwsSession
) -> None:
    who = runner.run(session.call("sts", "get_caller_identity", role=NETWORK_ROLE))
    assert who["Arn"] == "arn:aws:sts::123456789012:assumed-role/network/demo-cluster-db-01"


def test_denied_assume_role_error_names_role_and_remedy(
    runner: asyncio.Runner, aws_server: AwsServer, session: AwsSession
) -> None:
    aws_server.control.set_faults(
        Rule(operation="sts:*", fault="error", status=403, code="AccessDenied", left=1)
    )
    error = expect_error(runner, session)
    assert (error.kind, error.operation, error.role) == (AwsFault.AUTH, "AssumeRole", NETWORK_ROLE)
    assert f"AssumeRole as {NETWORK_ROLE}: AccessDenied" in str(error)
    assert "sts:AssumeRole on the target role" in error.step
    describe_route_tables(
        runner, session, NETWORK_ROLE
    )  # The call succeeds once the permission has been granted.


def test_permission_error_recommends_granting_action_to_assumed_role(
    runner: asyncio.Runner, aws_server: AwsServer, session: AwsSession
) -> None:
    aws_server.control.set_faults(
        Rule(operation="ec2:*", fault="error", status=403, code="UnauthorizedOperation")
    )
    error = expect_error(runner, session)
    assert error.step == f"grant ec2:DescribeRouteTables to {NETWORK_ROLE}"
    assert f"DescribeRouteTables as {NETWORK_ROLE}: " in str(error)


@pytest.mark.parametrize(
    ("rule", "kind"),
    [
        (Rule(operation="sts:*", fault="error", status=503, code="Throttling"), AwsFault.THROTTLED),
        (Rule(operation="sts:*", fault="error", status=500, code="InternalFailure"), AwsFault.SERVER),
        (Rule(operation="sts:*", fault="drop-before"), AwsFault.NETWORK),
    ],
)
def test_sts_outage_is_transient_error(
    runner: asyncio.Runner, aws_server: AwsServer, session: AwsSession, rule: Rule, kind: AwsFault
) -> None:
    aws_server.control.set_faults(rule)
    error = expect_error(runner, session)
    assert (error.kind, error.role, error.passing) == (kind, NETWORK_ROLE, True)
