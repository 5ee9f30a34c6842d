"""Tests that a node whose authority has expired registers nothing, and that its delayed writes are
overridden.
"""

from collections.abc import Callable

import pytest

from agent.core.enums import Health
from agent.core.resources.machine import REASSERT_AFTER_MS
from recovery_kits.contract import Unanswered
from tests.aws_server import AwsServer, Rule, World
from tests.kits.aws_harness import CHECKS_PER_CALL, Agent, ExpiringAuthority
from tests.kits.target_group.harness import Node, registered
from tests.kits.target_group.operations import DEREGISTER, REGISTER, operations
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("action", [Node.restore, Node.recover, Node.reassert])
def test_action_without_authority_raises_unanswered_and_sends_nothing(
    agent: Agent,
    aws_server: AwsServer,
    world: World,
    groups: tuple[str, ...],
    action: Callable[[Node], None],
) -> None:
    node = Node(agent, world, groups, "db-02", ExpiringAuthority(0))
    with pytest.raises(Unanswered, match="authority over the hierarchy has expired"):
        action(node)
    assert operations(aws_server) == []


def test_remove_without_authority_succeeds_without_calls(
    agent: Agent, aws_server: AwsServer, world: World, groups: tuple[str, ...]
) -> None:
    node = Node(agent, world, groups, "db-01", ExpiringAuthority(0))
    node.remove()
    assert operations(aws_server) == []
    assert len(node.lines) == len(groups)


def test_authority_is_checked_before_each_change(
    agent: Agent, aws_server: AwsServer, world: World, groups: tuple[str, ...]
) -> None:
    """The authority lasts for the registration, but not for the following deregistration."""
    node = Node(agent, world, groups[:1], "db-02", ExpiringAuthority(CHECKS_PER_CALL))
    with pytest.raises(Unanswered, match="DeregisterTargets: NoAuthority"):
        node.restore()
    assert operations(aws_server) == [REGISTER]


def test_a_check_needs_no_authority(agent: Agent, world: World, groups: tuple[str, ...], db_01: Node) -> None:
    db_01.restore()
    assert Node(agent, world, groups, "db-01", ExpiringAuthority(0)).check().health is Health.OK


def test_reassert_overrides_delayed_write_of_former_owner(
    agents: Callable[[int], Agent], db_02: Node, aws_server: AwsServer, world: World, groups: tuple[str, ...]
) -> None:
    """A registration by db-01 is delayed in transit, and arrives after db-02 has taken over."""
    old_agent = agents(400)
    db_01 = Node(old_agent, world, groups[:1], "db-01", ExpiringAuthority(CHECKS_PER_CALL))
    aws_server.control.set_faults(Rule(operation=REGISTER, fault="late", left=1))
    try:
        # The retry fails while the first attempt is pending.
        with pytest.raises(Unanswered, match="NoAuthority"):
            db_01.restore()
        db_02.restore()
        assert registered(aws_server, groups) == [[db_02.instance]] * 2
    finally:
        aws_server.control.release_late()
    wait_until(lambda: db_01.instance in registered(aws_server, groups)[0])
    aws_server.control.catch_up()
    assert db_02.check().health is Health.FAILED
    for _ in REASSERT_AFTER_MS:
        db_02.reassert()
        assert registered(aws_server, groups) == [[db_02.instance]] * 2
    assert db_02.check().health is Health.OK


def test_reassert_overrides_own_delayed_deregistration(db_01: Node, aws_server: AwsServer) -> None:
    """A deregistration that remove has abandoned arrives after the service has returned to the node."""
    db_01.restore()
    aws_server.control.set_faults(Rule(operation=DEREGISTER, fault="late", left=2))
    try:
        db_01.remove()
        db_01.restore()
    finally:
        aws_server.control.release_late()
    wait_until(lambda: registered(aws_server, db_01.groups) == [[], []])
    db_01.reassert()
    assert registered(aws_server, db_01.groups) == [[db_01.instance]] * 2
