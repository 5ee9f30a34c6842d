"""Recovery kit that makes the active node the cluster's only registered target in ELB target groups.

Invariants:
- All groups are updated in parallel, and success in one group does not mask a failure in another.
- Only the configured targets are changed, and only on the configured port.
- The kit is responsible for registration, not for the load balancer's health status; see health.py.
- A change is sent only while this node has authority over the hierarchy.
- ELB has no compare-and-swap, so a delayed change from the previous owner can overwrite this node's.
  `reassert` therefore writes again without reading first.
- `remove` needs no network. It gives up deregistering after REMOVE_TIMEOUT_S and succeeds regardless, because
  the next owner also deregisters this node's target.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address
from typing import Annotated, Any, ClassVar

import psutil
from msgspec import Meta

from agent.aws import AwsError
from agent.config.errors import BadParameter
from agent.core.enums import Health
from agent.core.model import Thing
from recovery_kits.aws import errors
from recovery_kits.aws.account_kit import AccountKit
from recovery_kits.aws.consistency import ChangeTracker, combine_errors
from recovery_kits.contract import Check, Finding, KitError, Permission, Tools, Unanswered
from recovery_kits.target_group.health import GroupTarget, describe_mismatch, parse_targets
from recovery_kits.target_group.validation import TargetGroupValidator

REMOVE_TIMEOUT_S = 1.0  # The timeout for deregistering this node's target in `remove`.
SERVICE = "elasticloadbalancing"  # The service prefix of ELB actions in IAM policies.
GroupArn = Annotated[
    str,
    Meta(
        pattern=r"^arn:aws[a-z-]*:elasticloadbalancing:[a-z0-9-]+:\d{12}:targetgroup/[A-Za-z0-9-]+/[0-9a-f]+\Z",
        examples=[
            "arn:aws:elasticloadbalancing:ap-northeast-1:123456789012:targetgroup/app/0123456789abcdef"
        ],
    ),
]
InstanceId = Annotated[str, Meta(pattern=r"^i-[0-9a-f]{8,17}\Z", examples=["i-0123456789abcdef0"])]


@dataclass(frozen=True, kw_only=True)
class TargetGroupParameters:
    """Parameters of a resource with `kit = "target-group"`."""

    target_groups: Annotated[
        tuple[GroupArn, ...],
        Meta(
            description="The ARNs of the target groups.",
            min_length=1,
            extra={"safe": True, "same_on_all_nodes": True},
        ),
    ]
    port: Annotated[
        int,
        Meta(
            description="The port on which the targets receive traffic.",
            ge=1,
            le=65_535,
            extra={"same_on_all_nodes": True},
        ),
    ]
    instances: Annotated[
        tuple[InstanceId, ...],
        Meta(
            description="The instance IDs of all nodes, for groups with the target type instance.",
            extra={"safe": True, "same_on_all_nodes": True},
        ),
    ] = ()
    addresses: Annotated[
        tuple[IPv4Address | IPv6Address, ...],
        Meta(
            description="One fixed IP address of each node, for groups with the target type ip. Set either "
            "this or `instances`.",
            extra={"same_on_all_nodes": True},
        ),
    ] = ()
    deregister_on_remove: Annotated[
        bool,
        Meta(
            description="Deregister the node's own target when the resource stops. The attempt times out "
            "after 1 s."
        ),
    ] = True

    def __post_init__(self) -> None:
        """Require exactly one of `instances` and `addresses`, and reject duplicate list entries."""
        if self.instances and self.addresses:
            raise BadParameter("addresses", "cannot be combined with instances; remove one of them")
        if not self.targets:
            raise BadParameter("instances", "missing; list the nodes' instance IDs, or set addresses instead")
        for key in ("target_groups", "instances", "addresses"):
            values = getattr(self, key)
            for value in values:
                if values.count(value) > 1:
                    raise BadParameter(key, f"{value} is listed twice; remove the duplicate")

    @property
    def targets(self) -> tuple[str, ...]:
        """Return the target IDs of all nodes: either their instance IDs or their IP addresses."""
        return self.instances or tuple(map(str, self.addresses))


class TargetGroupKit(AccountKit[TargetGroupParameters]):
    """Recovery kit that registers the active node in ELB target groups and deregisters the other nodes."""

    kind = "target-group"
    brings, looks_at = (), ("network devices",)
    aws_services = ("elbv2",)
    reasserts = True
    summary = "registration of the active node in load balancer target groups"
    Parameters: ClassVar[type[Any]] = TargetGroupParameters
    # This limits the quick checks to two Describe calls per minute and group.
    default_check_interval_ms = 30_000

    def __init__(self, parameters: TargetGroupParameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        self._settling = {group: ChangeTracker(self) for group in parameters.target_groups}

    @classmethod
    def touches(cls, parameters: TargetGroupParameters) -> tuple[Thing, ...]:
        """Return the objects that this resource manages: each group's targets on the configured port."""
        port, groups = parameters.port, parameters.target_groups
        return tuple(Thing(f"targets with port {port} of {group}") for group in groups)

    @classmethod
    def permissions(cls, parameters: TargetGroupParameters) -> tuple[Permission, ...]:
        """Return the IAM permissions to register and deregister targets, and to validate the groups."""
        describe_actions = ["DescribeLoadBalancers", "DescribeTargetGroups", "DescribeTargetHealth"]
        return (
            Permission(
                why="MoveTargets",
                actions=(f"{SERVICE}:DeregisterTargets", f"{SERVICE}:RegisterTargets"),
                resources=parameters.target_groups,
            ),
            Permission(
                why="SeeTargets",
                actions=(
                    *(("ec2:DescribeInstances",) if parameters.instances else ()),
                    *(f"{SERVICE}:{action}" for action in describe_actions),
                ),
            ),
        )

    async def restore(self) -> None:
        """Register this node in every group, deregister the other nodes, and verify the result.

        Raises KitError with the reason for each group that failed. Raises Unanswered if the outcome is
        unknown or this node has lost its authority over the hierarchy, and NotShownYet if AWS accepted the
        changes but does not show them yet.
        """
        own = await self._own_target("restore")
        results = await asyncio.gather(
            *(self._restore_group(group, own) for group in self.parameters.target_groups)
        )
        if failures := [error for error in results if error]:
            raise combine_errors(self, "restore", failures)

    async def remove(self) -> None:
        """Try once to deregister this node's target if `deregister_on_remove` is set. Only log a failure."""
        if not self.parameters.deregister_on_remove:
            return
        groups = self.parameters.target_groups
        failures: Sequence[object] = ()
        try:
            async with asyncio.timeout(REMOVE_TIMEOUT_S):
                own = await self._own_target("remove")
                failures = await asyncio.gather(*(self._deregister(group, own) for group in groups))
        except KitError as error:
            failures = (error.reason,)
        except TimeoutError:
            failures = (f"no response within {REMOVE_TIMEOUT_S:g} s",)
        for reason in filter(None, failures):
            self.tools.log(
                "cannot deregister this node from the target group, so it may stay "
                f"registered until another node takes over: {reason}"
            )

    async def recover(self) -> None:
        """Repeat `restore` to correct the registrations, without deregistering this node's target first."""
        await self.restore()

    async def quick_check(self) -> Check:
        """Check the registrations with one DescribeTargetHealth call per group.

        The result is FAILED if this node's target is not registered in a group, or if another node's target
        is. It is UNKNOWN if AWS does not respond or the load balancer reports the target as unhealthy, which
        raises an alarm but causes no failover.
        """
        try:
            own = await self._own_target("quick-check")
        except KitError as error:
            health = Health.UNKNOWN if isinstance(error, Unanswered) else Health.FAILED
            return Check(health, error.reason)
        checks = await asyncio.gather(*(self._check(group, own) for group in self.parameters.target_groups))
        return errors.combine_checks(checks)

    async def validate(self) -> list[Finding]:
        """Check that the groups and instances exist and match, and that a load balancer serves this zone."""
        try:
            await self._own_target("validate")
            identity = await self.tools.aws.identity()
            validator = TargetGroupValidator(self.tools.aws, identity.availability_zone)
            return await validator.findings(self.parameters.target_groups, self.parameters.instances)
        except KitError as error:
            remedy = getattr(error.__cause__, "step", "list an instance ID or an address for every node")
            certain = not isinstance(error, Unanswered)
            return [
                Finding(
                    error.reason,
                    remedy or "AWS did not respond; run the check again later",
                    certain=certain,
                    access=errors.lacks_access(error.__cause__),
                )
            ]
        except AwsError as error:
            return [errors.to_finding(error, "`target_groups`")]

    async def _own_target(self, action: str) -> str:
        """Return the configured target ID (instance ID or IP address) that belongs to this node.

        Raises KitError unless exactly one target matches, and Unanswered if the instance metadata service is
        unavailable.
        """
        targets = self.parameters.targets
        if self.parameters.addresses:
            local = {entry.address for entries in psutil.net_if_addrs().values() for entry in entries}
            matches = [target for target in targets if target in local]
            if len(matches) != 1:
                found = " and ".join(matches) or "none"
                raise self.error(
                    action,
                    f"this node must have exactly one of the addresses {', '.join(targets)}, but has {found}",
                )
            return matches[0]
        try:
            own = (await self.tools.aws.identity()).instance_id
        except AwsError as error:
            raise self.unanswered(action, f"cannot determine this node's instance ID: {error}") from error
        if own not in targets:
            raise self.error(
                action, f"this node's instance {own} is not listed in instances ({', '.join(targets)})"
            )
        return own

    def _other_targets(self, own: str) -> Sequence[str]:
        return [target for target in self.parameters.targets if target != own]

    async def _restore_group(self, group: str, own: str) -> KitError | None:
        """Make `own` the cluster's only registered target in one group, and verify the result.

        Return the error instead of raising it, so that the other groups can proceed.
        """

        async def find_mismatch() -> str | None:
            return describe_mismatch(await self._describe(group), own, self._other_targets(own))

        try:
            await self._settling[group].apply_and_verify(
                "restore", lambda: self._change(group, own), find_mismatch
            )
        except KitError as error:
            return type(error)(self.tools.tag, "restore", f"{_name(group)}: {error.reason}")
        return None

    async def _deregister(self, group: str, own: str) -> AwsError | None:
        """Deregister this node from one group. Return any error, so that the other groups can proceed."""
        try:
            await self._call("deregister_targets", group, own)
        except AwsError as error:
            return error
        return None

    async def _change(self, group: str, own: str) -> None:
        """Register this node's target in one group, then deregister the targets of the other nodes.

        A transient error does not stop the remaining calls, and is raised after them. Any other error is
        raised immediately.
        """
        transient_error: AwsError | None = None
        for target in (own, *self._other_targets(own)):
            operation = "register_targets" if target == own else "deregister_targets"
            try:
                await self._call(operation, group, target)
            except AwsError as error:
                if not error.passing:
                    raise
                transient_error = error
        if transient_error:
            raise transient_error

    async def _call(self, operation: str, group: str, target: str) -> None:
        """Register or deregister a single target.

        Targets are not batched, because one terminated instance would make AWS reject the entire request.
        """
        targets = [{"Id": target, "Port": self.parameters.port}]
        try:
            await self.tools.aws.call(
                "elbv2", operation, authority=self.tools.authority, TargetGroupArn=group, Targets=targets
            )
        except AwsError as error:
            # A target that does not exist needs no deregistration.
            if (operation, error.code) != ("deregister_targets", "InvalidTarget"):
                raise

    async def _check(self, group: str, own: str) -> Check:
        try:
            targets = await self._describe(group)
        except AwsError as error:
            return errors.to_check(error, _name(group))
        if mismatch := describe_mismatch(targets, own, self._other_targets(own)):
            return self._settling[group].check(f"{_name(group)}: {mismatch}")
        warning = targets[own].health_warning
        return Check.unknown(f"{_name(group)}: {warning}") if warning else Check.ok()

    async def _describe(self, group: str) -> dict[str, GroupTarget]:
        """Fetch the group's targets on the configured port, keyed by ID.

        The request names no targets, because AWS would reject it if one of them were a terminated instance.
        """
        response = await self.tools.aws.call("elbv2", "describe_target_health", TargetGroupArn=group)
        return parse_targets(response, self.parameters.port)


def _name(group: str) -> str:
    """Extract the name of a target group from its ARN."""
    return group.split("/")[1]
