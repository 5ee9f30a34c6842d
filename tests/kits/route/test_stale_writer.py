"""Tests that a node whose authority has expired changes no route, and that its delayed writes are overridden.

EC2 applies changes in the order of arrival, so a former owner's change can be applied last.
"""

from collections.abc import Callable
from ipaddress import ip_network
from typing import Literal

import pytest

from agent.core.enums import Health
from agent.core.resources.machine import REASSERT_AFTER_MS
from recovery_kits.contract import Unanswered
from recovery_kits.route import RouteKit
from tests.aws_server import AwsServer, Rule, World, throttle
from tests.kits.aws_harness import CHECKS_PER_CALL, Agent, ExpiringAuthority
from tests.kits.route.harness import Node, operations, targets
from tests.support.waiting import wait_until

REPLACE, DESCRIBE = "ec2:ReplaceRoute", "ec2:DescribeRouteTables"


@pytest.fixture
def old_agent(aws_server: AwsServer, agents: Callable[[int], Agent]) -> Agent:
    """Return a separate agent for the former owner, with a short read timeout."""
    return agents(400)


@pytest.mark.parametrize("action", [Node.restore, Node.recover, Node.reassert])
def test_action_without_authority_raises_unanswered_and_sends_nothing(
    agent: Agent, aws_server: AwsServer, world: World, action: Callable[[Node], None]
) -> None:
    node = Node(agent, world, "db-02", ExpiringAuthority(0))
    for _ in range(2):
        with pytest.raises(Unanswered, match="authority over the hierarchy has expired"):
            action(node)
    assert operations(aws_server) == []


def test_authority_is_checked_before_each_change(agent: Agent, aws_server: AwsServer, world: World) -> None:
    """The authority lasts for the ReplaceRoute that finds no route, but not for the following CreateRoute."""
    node = Node(agent, world, "db-02", ExpiringAuthority(CHECKS_PER_CALL))
    with pytest.raises(Unanswered, match="CreateRoute: NoAuthority"):
        node.restore(destination=ip_network("10.3.0.0/24"), route_tables=world.route_tables[:1])
    assert operations(aws_server) == [REPLACE]
    assert targets(aws_server, world, "10.3.0.0/24") == [None, None]


def test_throttled_change_is_not_retried_without_authority(
    agent: Agent, aws_server: AwsServer, world: World
) -> None:
    aws_server.control.set_faults(throttle(REPLACE, left=1))
    with pytest.raises(Unanswered, match="NoAuthority"):
        Node(agent, world, "db-02", ExpiringAuthority(CHECKS_PER_CALL)).restore(
            route_tables=world.route_tables[:1]
        )
    assert operations(aws_server) == [REPLACE]


def test_a_check_needs_no_authority(agent: Agent, world: World) -> None:
    assert Node(agent, world, "db-01", ExpiringAuthority(0)).check().health is Health.OK


@pytest.mark.usefixtures("at_once")
def test_reassert_writes_before_reading(db_01: Node, aws_server: AwsServer) -> None:
    """The writes are sent even though a read would show the routes pointing to this node."""
    assert RouteKit.reasserts
    for _ in range(2):
        db_01.reassert()
    assert operations(aws_server) == [REPLACE, REPLACE, DESCRIBE] * 2


@pytest.mark.slow
@pytest.mark.parametrize("held", ["in its thread", "on its way"])
def test_reassert_overrides_delayed_write_of_former_owner(
    old_agent: Agent,
    db_02: Node,
    aws_server: AwsServer,
    world: World,
    held: Literal["in its thread", "on its way"],
) -> None:
    """A change of db-01 is delayed after its last authority check, and arrives after db-02 has taken over."""
    last_yes = ExpiringAuthority(CHECKS_PER_CALL, frozen=held == "in its thread")
    db_01 = Node(old_agent, world, "db-01", last_yes)
    if held == "on its way":
        aws_server.control.set_faults(Rule(operation=REPLACE, fault="late", left=1))
    try:
        # The retry fails while the first attempt is pending.
        with pytest.raises(Unanswered, match="NoAuthority"):
            db_01.restore(route_tables=world.route_tables[:1])
        db_02.restore()
        assert targets(aws_server, world) == [db_02.interface] * 2
    finally:
        last_yes.thawed.set()
        aws_server.control.release_late()
    old_agent.runner.run(old_agent.wait_until_idle())
    wait_until(lambda: targets(aws_server, world) == [db_01.interface, db_02.interface])
    aws_server.control.catch_up()
    check = db_02.check()
    assert check.health is Health.FAILED
    assert check.why == f"{world.route_tables[0]} points at {db_01.interface} instead of {db_02.interface}"
    for _ in REASSERT_AFTER_MS:
        db_02.reassert()
        assert targets(aws_server, world) == [db_02.interface] * 2
    assert db_02.check().health is Health.OK
