"""Parsing of the registration and health of targets in a DescribeTargetHealth response.

The kit is responsible for registration only, so the load balancer's health status never fails a quick check.
An unhealthy target indicates a problem in the application, which has its own checks, or in the network path
to one node, which says nothing about the paths to the other nodes.

Source: the ELB API reference, version 2015-12-01, "TargetHealth".
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Any

_HEALTHY_STATES = frozenset({"initial", "healthy"})


@dataclass(frozen=True)
class GroupTarget:
    """One target of a target group, with its health status as reported by the load balancer."""

    id: str
    state: str  # The TargetHealth state, such as "healthy" or "draining".
    reason: str = ""  # A reason code such as "Target.FailedHealthChecks"; empty for a healthy target.
    description: str = ""

    @property
    def registered(self) -> bool:
        """Return whether the target is registered in the group and is not draining."""
        return self.state != "draining" and self.reason != "Target.NotRegistered"

    @property
    def health_warning(self) -> str | None:
        """Return a warning if the load balancer may withhold traffic from this target, otherwise None."""
        if self.state in _HEALTHY_STATES or self.reason == "Target.HealthCheckDisabled":
            return None
        details = ", ".join(filter(None, (self.reason, self.description)))
        return f"the load balancer reports that {self.id} is {self.state}: {details or 'no reason given'}"


def parse_targets(response: Mapping[str, Any], port: int) -> dict[str, GroupTarget]:
    """Parse the targets that use `port` from a DescribeTargetHealth response, keyed by ID.

    Targets on other ports belong to other services and are ignored.
    """
    described = response["TargetHealthDescriptions"]
    targets = (_parse_target(entry) for entry in described if entry["Target"].get("Port") == port)
    return {target.id: target for target in targets}


def describe_mismatch(targets: Mapping[str, GroupTarget], own: str, others: Collection[str]) -> str | None:
    """Return None if `own` is registered and none of `others` is, otherwise describe the mismatch."""
    problems = [
        f"{other} is registered in the target group, but only {own} should be"
        for other in others
        if other in targets and targets[other].registered
    ]
    if own not in targets:
        problems.insert(0, f"{own} is not registered")
    elif not targets[own].registered:
        problems.insert(0, f"{own} is {targets[own].state}: {targets[own].reason}")
    return ", ".join(problems) or None


def _parse_target(described: Mapping[str, Any]) -> GroupTarget:
    health = described.get("TargetHealth", {})
    return GroupTarget(
        _normalize_id(described["Target"]["Id"]),
        health.get("State", "in an unknown state"),
        health.get("Reason", ""),
        health.get("Description", ""),
    )


def _normalize_id(target: str) -> str:
    """Normalize a target ID for comparison, because an IPv6 address has several textual forms."""
    return str(ip_address(target)) if ":" in target else target
