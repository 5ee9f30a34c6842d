"""Tests of route tables that the `route` kit accesses through an assumed role, as for another account."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from agent.core.enums import Health
from recovery_kits.contract import KitError, Unanswered
from tests.aws_server import AwsServer, Rule, World
from tests.aws_server.fixtures import KEY
from tests.kits.aws_harness import Agent
from tests.kits.route.harness import Node, operations, targets

pytestmark = pytest.mark.slow

# The role is in the same account, because moto resolves an ENI only in its own account.
ROLE = "arn:aws:iam::123456789012:role/kagemusha-routes"
REFUSED = Rule(operation="sts:AssumeRole", fault="error", status=403, code="AccessDenied")


@pytest.fixture
def agent(aws_server: AwsServer) -> Iterator[Agent]:
    """Yield a new agent, because a shared one would cache role credentials that the reset server does not
    know.
    """
    with closing(Agent()) as agent:
        yield agent


def test_role_is_used_for_tables_and_node_credentials_for_interface(
    db_02: Node, aws_server: AwsServer, world: World
) -> None:
    db_02.restore(route_tables_by="vip", role_arn=ROLE, repair_source_dest_check=True)
    assert targets(aws_server, world) == [db_02.interface] * 2
    aws_server.clear_calls_and_faults()
    db_02.restore(role_arn=ROLE, repair_source_dest_check=True)
    assert db_02.check(role_arn=ROLE).health is Health.OK
    assert list(db_02.validate(role_arn=ROLE)) == []
    by_key = {(call.key == KEY, call.operation) for call in aws_server.control.journal()}
    assert by_key == {
        (False, "ec2:ReplaceRoute"),
        (False, "ec2:DescribeRouteTables"),
        (True, "ec2:ModifyNetworkInterfaceAttribute"),
        (True, "ec2:DescribeNetworkInterfaces"),
    }


def test_denied_assume_role_is_reported_with_remedy(db_02: Node, aws_server: AwsServer) -> None:
    aws_server.control.set_faults(REFUSED)
    with pytest.raises(KitError, match=f"AssumeRole as {ROLE}: AccessDenied"):
        db_02.restore(role_arn=ROLE)
    assert db_02.check(role_arn=ROLE).health is Health.UNKNOWN
    (finding,) = db_02.validate(role_arn=ROLE)
    assert "sts:AssumeRole on the target role" in finding.remedy
    assert set(operations(aws_server)) == {"sts:AssumeRole"}


def test_sts_outage_is_inconclusive(db_02: Node, aws_server: AwsServer) -> None:
    aws_server.control.set_faults(Rule(operation="sts:AssumeRole", fault="drop-before"))
    with pytest.raises(Unanswered):
        db_02.restore(role_arn=ROLE)
    assert db_02.check(role_arn=ROLE).health is Health.UNKNOWN
