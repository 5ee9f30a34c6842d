"""Tests of the periodic checks of the AWS account, and of their budget."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from agent.aws.rate_limit import TokenBucket
from agent.services.account import monitor as module
from agent.services.account.budget import BUDGET, BudgetedSession
from agent.services.account.monitor import AccountMonitor
from tests.aws_server import Rule, throttle
from tests.kits.aws_harness import NO_LIMIT
from tests.services.account.harness import Node, deny


@pytest.fixture
def rechecked() -> list[str]:
    return []


@pytest.fixture
def obstacles():
    return []


@pytest.fixture
def monitor(node: Node, rechecked: list[str], obstacles, monkeypatch: pytest.MonkeyPatch) -> AccountMonitor:
    monkeypatch.setattr(module, "BUDGET", NO_LIMIT)
    return AccountMonitor(
        node.context,
        node.aws,
        lambda: node.kits,
        recheck_readiness=rechecked.append,
        report_obstacles=obstacles.append,
    )


def _set_source_dest_check(node: Node, *, enabled: bool) -> None:
    node.ec2.modify_network_interface_attribute(
        NetworkInterfaceId=node.eni, SourceDestCheck={"Value": enabled}
    )


@pytest.mark.parametrize("count", [1, pytest.param(30, marks=pytest.mark.slow)])
def test_calls_per_round_do_not_grow_with_routed_hierarchies(
    node: Node, monitor: AccountMonitor, count: int
) -> None:
    node.configure(*(node.hierarchy(10 + number) for number in range(count)))
    for kit in node.kits.values():
        node.run(kit.restore())
    node.server.clear_calls_and_faults()
    node.run(monitor.check())
    calls = node.server.control.journal()
    assert (len(calls), sum(call.dry_run for call in calls)) == (7, 2)
    assert node.events == []


@pytest.mark.slow
def test_round_with_dry_runs_on_demand_only_reads_and_still_finds_drift(node, monitor):
    node.configure(node.hierarchy(), '[aws]\ndry_runs = "on-demand"\n')
    _set_source_dest_check(node, enabled=True)
    node.server.clear_calls_and_faults()
    node.run(monitor.check())
    assert [call.operation[:12] for call in node.server.control.journal()] == ["ec2:Describe"] * 5
    assert [kind for kind, _ in node.events] == ["account-drift"]
    (kit,) = node.kits.values()
    node.run(kit.validate())  # As before a planned move.
    assert any(call.dry_run for call in node.server.control.journal())


def test_denial_by_scp_names_it_and_ends_no_condition(node, monitor):
    _set_source_dest_check(node, enabled=True)
    node.run(monitor.check())
    node.server.control.set_faults(replace(deny("*"), message="explicit deny in a service control policy"))
    node.run(monitor.check())
    assert [kind for kind, _ in node.events] == ["account-drift"] * 2
    assert "SCP" in node.events[1][1]
    assert "iam-policy" not in node.events[1][1]


def test_calls_beyond_burst_are_paced(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    delays_s = list[float]()

    async def sleep(delay_s: float) -> None:
        delays_s.append(delay_s)

    async def call(*_arguments: object, **_parameters: object) -> dict[str, Any]:
        return {}

    async def describe_many() -> None:
        session = BudgetedSession(node.aws, TokenBucket(BUDGET, lambda: sum(delays_s)))
        with monkeypatch.context() as patch:
            patch.setattr(asyncio, "sleep", sleep)
            for number in range(50):
                await session.ec2("describe_addresses", AllocationIds=[number])

    node.aws.call = call
    node.run(describe_many())
    assert delays_s == [0] * 20 + [2] * 30


@pytest.mark.slow
def test_setting_that_several_resources_need_raises_one_alarm(
    node: Node, monitor: AccountMonitor, rechecked: list[str]
) -> None:
    node.configure(node.hierarchy(10), node.hierarchy(11))
    for enabled in (True, True, False):
        _set_source_dest_check(node, enabled=enabled)
        node.run(monitor.check())
    assert [kind for kind, _ in node.events] == ["account-drift", "account-ok"]
    assert node.events[0][1].endswith(f"--network-interface-id {node.eni} --no-source-dest-check")
    assert rechecked == ["app10", "app11"] * 2


@pytest.mark.slow
def test_source_dest_check_is_obstacle_only_while_latest_round_has_found_it(node, monitor, obstacles):
    def health_states():
        return {condition.kind.lasting.health for condition in node.context.conditions.active()}

    node.configure(node.hierarchy(10))
    _set_source_dest_check(node, enabled=True)
    node.run(monitor.check())
    assert obstacles[-1] == [], "a standby's finding may be outdated after a move"
    node.context.cluster.resources_in_service = lambda: node.kits
    node.run(monitor.check())
    assert [found.unreachable for found in obstacles[-1]] == [
        str(kit.parameters.destination) for kit in node.kits.values()
    ]
    assert health_states() == {"degraded", "down"}, "no probe can report this hierarchy's outage"
    _set_source_dest_check(node, enabled=False)
    node.server.control.set_faults(deny("ec2:ReplaceRoute"))
    node.run(monitor.check())
    assert health_states() == {"degraded"}
    assert obstacles[-1] == []


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "alarms"), [(throttle(), 1), (deny("*"), 2)])
def test_incomplete_check_ends_no_condition_but_deleting_resource_does(
    node: Node, monitor: AccountMonitor, fault: Rule, alarms: int
) -> None:
    _set_source_dest_check(node, enabled=True)
    node.run(monitor.check())
    node.server.control.set_faults(fault)
    node.run(monitor.check())
    assert [kind for kind, _ in node.events] == ["account-drift"] * alarms
    node.configure()
    node.server.clear_calls_and_faults()
    node.run(monitor.check())
    assert not node.context.conditions.active()
    assert not node.server.control.journal()


def test_role_that_cannot_read_security_groups_stays_healthy_and_is_denied_once(
    node: Node, monitor: AccountMonitor
) -> None:
    node.server.control.set_faults(deny("ec2:DescribeSecurityGroups"))
    for _ in range(2):
        node.run(monitor.check())
    assert node.events == []
    assert len(node.server.control.journal("ec2:DescribeSecurityGroups")) == 1
