"""Tests that the `route` kit proves its access with dry runs."""

import asyncio
from contextlib import closing
from dataclasses import replace
from ipaddress import ip_network
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from agent.aws import AwsError, AwsFault, AwsSession
from agent.config.model import AwsSetup
from agent.core.ids import Tag
from agent.moves.move_targets import MoveTargets
from recovery_kits.aws import dry_run
from recovery_kits.aws.errors import to_finding
from recovery_kits.route.kit import RouteKit
from tests.aws_server import REGION, AwsServer, Rule, World, throttle
from tests.kits.fault_rules import unauthorized
from tests.kits.route.harness import Node, operations, targets

pytestmark = pytest.mark.slow


def test_validate_dry_runs_each_table_and_moves_nothing(
    db_02: Node, aws_server: AwsServer, world: World
) -> None:
    before = targets(aws_server, world)
    seen = len(operations(aws_server))
    assert db_02.validate() == []
    changes = [call for call in aws_server.control.journal()[seen:] if "Describe" not in call.operation]
    assert [(call.operation, call.dry_run) for call in changes] == [("ec2:ReplaceRoute", True)] * len(before)
    assert targets(aws_server, world) == before


def test_validate_reports_denied_replace_route(db_02: Node, aws_server: AwsServer) -> None:
    aws_server.control.set_faults(unauthorized("ec2:ReplaceRoute"))
    (finding,) = db_02.validate()
    assert (finding.certain, finding.access, finding.code) == (True, True, "denied")
    assert "grant ec2:ReplaceRoute" in finding.remedy


def test_validate_needs_create_route_only_for_missing_route(db_02: Node, aws_server: AwsServer) -> None:
    aws_server.control.set_faults(unauthorized("ec2:CreateRoute"))
    assert db_02.validate() == []
    (finding,) = db_02.validate(destination=ip_network("10.3.0.0/24"))
    assert "grant ec2:CreateRoute" in finding.remedy


def test_validate_is_uncertain_if_dry_run_is_throttled(db_02: Node, aws_server: AwsServer) -> None:
    aws_server.control.set_faults(throttle("ec2:ReplaceRoute"))
    (finding,) = db_02.validate()
    assert (finding.certain, finding.access) == (False, True)


def test_validate_limits_dry_runs_and_notes_the_rest(
    db_02: Node, aws_server: AwsServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dry_run, "MAX_DRY_RUNS_PER_OPERATION", 1)
    seen = len(operations(aws_server))
    finding, _ = db_02.validate(destination=ip_network("10.3.0.0/24"))
    assert (finding.note, finding.access) == (True, True)
    assert "only the first 1 of 2 replace_route calls" in finding.problem
    dry_runs = [call.operation for call in aws_server.control.journal()[seen:] if call.dry_run]
    assert sorted(dry_runs) == ["ec2:CreateRoute", "ec2:ReplaceRoute"]


def test_network_error_remedy_names_what_to_check() -> None:
    error = AwsError(AwsFault.NETWORK, "DescribeRouteTables", "ConnectTimeoutError", text="timed out")
    assert "route, security group, VPC endpoint" in to_finding(error, "`route_tables`").remedy


def test_target_check_passes_if_ec2_is_slower_than_read_timeout(db_02: Node, aws_server: AwsServer) -> None:
    settings = AwsSetup(connect_timeout_ms=5_000, read_timeout_ms=500)
    resource = SimpleNamespace(tag="route-vip", depends_on=())
    cluster = SimpleNamespace(hierarchies=[SimpleNamespace(name="app", resources=[resource])])
    node = Mock(state=Mock(cluster=cluster))

    async def check() -> list[str]:
        with closing(AwsSession(REGION, connect_timeout_ms=5_000, read_timeout_ms=500)) as aws:
            await aws.load("ec2")
            kits = {Tag("route-vip"): RouteKit(db_02.kit().parameters, replace(db_02._tools, aws=aws))}
            unused = dict.fromkeys(
                ("rpc", "feed", "emit", "failed_trials", "recorded", "probe_clients", "describe_unread"),
                Mock(),
            )
            mover = MoveTargets(node, lambda: kits, aws=lambda: settings, redact=str, **unused)
            return await mover._find_problems("app")

    aws_server.control.set_faults(Rule(operation="ec2:ReplaceRoute", delay_after_s=0.6))
    assert asyncio.run(check()) == []
