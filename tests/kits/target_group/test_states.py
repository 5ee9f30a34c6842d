"""Tests of how the kit interprets each target state. AWS is scripted, because moto reports every target
healthy.
"""

import asyncio
from typing import Any

import pytest

from agent.aws import AwsError, AwsFault, Machine
from agent.core.enums import Health
from recovery_kits.contract import Check, KitError, Tools
from recovery_kits.target_group import TargetGroupKit, TargetGroupParameters
from recovery_kits.target_group.health import parse_targets
from tests.kits.aws_harness import no_command
from tests.kits.target_group.operations import NO_GROUP

OWN, OTHER = "i-0123456789abcdef1", "i-0123456789abcdef2"
PORT = 443
Described = dict[str, Any]


def target(name: str, state: str, reason: str = "", *, port: int = PORT, text: str = "") -> Described:
    health = {"State": state, "Reason": reason, "Description": text}
    return {"Target": {"Id": name, "Port": port}, "TargetHealth": {k: v for k, v in health.items() if v}}


class Elb:
    """A fake AWS with one target group that has fixed targets. It records mutating calls in `changes`."""

    def __init__(self, *targets: Described) -> None:
        self.targets, self.changes = targets, list[tuple[str, Any]]()
        self.refuse: dict[str, str] = {}  # operation -> code

    async def identity(self) -> Machine:
        return Machine(instance_id=OWN, region="r", availability_zone="ra", interfaces={})

    async def call(self, service: str, operation: str, **parameters: Any) -> dict[str, Any]:
        assert service == "elbv2"
        if operation == "describe_target_health":
            return {"TargetHealthDescriptions": list(self.targets)}
        self.changes.append((operation, parameters["Targets"]))
        if code := self.refuse.get(operation):
            raise AwsError(AwsFault.REFUSED, operation, code, text="no")
        return {}

    def kit(self) -> TargetGroupKit:
        tools = Tools("targets", "db-01", no_command, self)  # type: ignore[arg-type]
        wanted = TargetGroupParameters(target_groups=(NO_GROUP,), port=PORT, instances=(OWN, OTHER))
        return TargetGroupKit(wanted, tools)


def check(*targets: Described) -> Check:
    return asyncio.run(Elb(*targets).kit().quick_check())


@pytest.mark.parametrize(
    ("state", "reason", "health"),
    [
        ("healthy", "", Health.OK),
        ("initial", "Elb.RegistrationInProgress", Health.OK),
        ("initial", "Elb.InitialHealthChecking", Health.OK),
        ("unavailable", "Target.HealthCheckDisabled", Health.OK),
        # A target that the load balancer considers unhealthy raises an alarm, but causes no failover.
        ("unhealthy", "Target.Timeout", Health.UNKNOWN),
        ("unhealthy", "Target.FailedHealthChecks", Health.UNKNOWN),
        ("unhealthy", "Target.ResponseCodeMismatch", Health.UNKNOWN),
        ("unhealthy.draining", "Target.FailedHealthChecks", Health.UNKNOWN),
        ("unavailable", "Elb.InternalError", Health.UNKNOWN),
        ("unused", "Target.NotInUse", Health.UNKNOWN),
        ("unused", "Target.InvalidState", Health.UNKNOWN),
        ("unused", "Target.IpUnusable", Health.UNKNOWN),
        ("a state of years to come", "", Health.UNKNOWN),
        # The target has been deregistered outside the kit.
        ("unused", "Target.NotRegistered", Health.FAILED),
        ("draining", "Target.DeregistrationInProgress", Health.FAILED),
    ],
)
def test_check_fails_only_for_unregistered_target(state: str, reason: str, health: Health) -> None:
    answer = check(target(OWN, state, reason))
    assert answer.health is health
    assert (answer.why == "") is (health is Health.OK)


def test_check_includes_health_reason_from_load_balancer() -> None:
    why = check(target(OWN, "unhealthy", "Target.Timeout", text="Request timed out")).why
    assert (
        why == f"none: the load balancer reports that {OWN} is unhealthy: Target.Timeout, Request timed out"
    )


@pytest.mark.parametrize(
    ("state", "reason", "health"),
    [
        ("draining", "Target.DeregistrationInProgress", Health.OK),
        ("unused", "Target.NotRegistered", Health.OK),
        ("healthy", "", Health.FAILED),
        ("initial", "Elb.RegistrationInProgress", Health.FAILED),
        # The load balancer fails open when no target is healthy.
        ("unhealthy", "Target.Timeout", Health.FAILED),
    ],
)
def test_another_nodes_target_must_be_gone_or_draining(state: str, reason: str, health: Health) -> None:
    assert check(target(OWN, "healthy"), target(OTHER, state, reason)).health is health


def test_check_ignores_targets_on_other_port() -> None:
    aside = target(OTHER, "healthy", port=8_443)
    assert check(target(OWN, "healthy"), aside).health is Health.OK
    assert check(target(OWN, "healthy", port=8_443)).health is Health.FAILED


def test_register_and_deregister_include_port() -> None:
    elb = Elb(target(OWN, "initial", "Elb.RegistrationInProgress"))
    asyncio.run(elb.kit().restore())
    assert elb.changes == [
        ("register_targets", [{"Id": OWN, "Port": PORT}]),
        ("deregister_targets", [{"Id": OTHER, "Port": PORT}]),
    ]


def test_restore_tolerates_deregistering_terminated_instance() -> None:
    elb = Elb(target(OWN, "healthy"))
    elb.refuse["deregister_targets"] = "InvalidTarget"
    asyncio.run(elb.kit().restore())


def test_restore_fails_when_registration_is_rejected() -> None:
    elb = Elb(target(OTHER, "healthy"))
    elb.refuse["register_targets"] = "InvalidTarget"
    with pytest.raises(KitError, match="none: register_targets: InvalidTarget"):
        asyncio.run(elb.kit().restore())
    assert [operation for operation, _ in elb.changes] == ["register_targets"]


def test_read_targets_normalizes_ipv6_address() -> None:
    answer = {"TargetHealthDescriptions": [target("FD00:0:0:0::4", "healthy")]}
    assert list(parse_targets(answer, PORT)) == ["fd00::4"]
