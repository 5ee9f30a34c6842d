"""Checks that `kage check` runs on target groups, their load balancers and the nodes' instances."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from agent.aws import AwsError, AwsFault
from recovery_kits.contract import Aws, Finding


@dataclass(frozen=True)
class TargetGroupValidator:
    """Validator that checks whether target groups can send traffic to a node in the given zone."""

    aws: Aws
    zone: str

    async def findings(self, groups: Sequence[str], instances: Sequence[str]) -> list[Finding]:
        """Check the existence, target type and load balancers of each group, and the VPC of each instance.

        Raises AwsError if an AWS call fails.
        """
        findings: list[Finding] = []
        vpcs: set[str] = set()
        for arn in groups:
            group = await self._group(arn)
            if group is None:
                findings.append(
                    Finding(
                        f"target group {arn} does not exist",
                        "correct target_groups; `aws elbv2 describe-target-groups` lists the existing groups",
                    )
                )
                continue
            vpcs.add(group.get("VpcId", ""))
            findings += _type_finding(group, "instance" if instances else "ip")
            findings += await self._balancer_findings(group)
        for instance in instances:
            findings += await self._instance_findings(instance, vpcs)
        return findings

    async def _group(self, arn: str) -> Mapping[str, Any] | None:
        try:
            response = await self.aws.call("elbv2", "describe_target_groups", TargetGroupArns=[arn])
        except AwsError as error:
            if error.kind is not AwsFault.NOT_FOUND:
                raise
            return None
        found: Mapping[str, Any] = response["TargetGroups"][0]
        return found

    async def _balancer_findings(self, group: Mapping[str, Any]) -> list[Finding]:
        """Check that a load balancer uses the group, and that all such balancers serve this zone."""
        name, balancers = group["TargetGroupName"], group.get("LoadBalancerArns", [])
        if not balancers:
            problem = f"no load balancer uses the target group {name}"
            return [Finding(problem, "configure a listener that forwards to this target group")]
        response = await self.aws.call("elbv2", "describe_load_balancers", LoadBalancerArns=list(balancers))
        return [
            Finding(
                f"load balancer {balancer['LoadBalancerName']} is not enabled in {self.zone}, so it sends no "
                "traffic to this node",
                f"aws elbv2 set-subnets --load-balancer-arn {balancer['LoadBalancerArn']} --subnets … "
                f"(its current subnets, plus one in {self.zone})",
                access=True,
            )
            for balancer in response["LoadBalancers"]
            if self.zone not in {zone["ZoneName"] for zone in balancer["AvailabilityZones"]}
        ]

    async def _instance_findings(self, instance: str, vpcs: set[str]) -> list[Finding]:
        try:
            response = await self.aws.ec2("describe_instances", InstanceIds=[instance])
        except AwsError as error:
            if error.kind is not AwsFault.NOT_FOUND:
                raise
            response = {"Reservations": []}
        # EC2 also returns an empty list for an instance that was terminated long ago.
        if not response["Reservations"]:
            return [Finding(f"{instance} does not exist in this region", "correct `instances`")]
        vpc = response["Reservations"][0]["Instances"][0].get("VpcId", "")
        if other_vpcs := sorted(vpcs - {vpc}):
            problem = (
                f"{instance} is in {vpc or 'no VPC'}, but some target groups are in {', '.join(other_vpcs)}"
            )
            remedy = "use target groups in the nodes' VPC, or use `addresses` with the target type ip"
            return [Finding(problem, remedy)]
        return []


def _type_finding(group: Mapping[str, Any], wanted: str) -> list[Finding]:
    found = group["TargetType"]
    if found == wanted:
        return []
    remedies = {
        "instance": "list the nodes in `instances`",
        "ip": "list the nodes in `addresses`",
    }
    remedy = remedies.get(found, "use a target group whose target type is instance or ip")
    return [Finding(f"the target type of {group['TargetGroupName']} is {found}, not {wanted}", remedy)]
