"""Builds one IAM policy document from `Permission` objects. The output is merged, sorted and deterministic.

Invariants:
- The policy allows exactly the requested pairs of action and resource, each under its own conditions. No
  permission is widened to shorten the document.
"""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from typing import Any

from agent.aws.partitions import partition_of
from recovery_kits.contract import Permission

MAX_INLINE_POLICY_SIZE = 10_240  # IAM's limit for all inline policies of a role, in non-whitespace characters
ANY_RESOURCE = frozenset({"*"})
_READ_ONLY_PREFIXES = ("Describe", "Get", "List", "Search")  # name prefixes of read-only actions
VPC_KEY = "ec2:Vpc"
# The resource types for which each action supports `VPC_KEY`, from the Service Authorization Reference. For
# any other, such as an instance, the key is absent from the request, and the condition would deny the call.
_VPC_RESOURCES = {
    "ec2:AssignPrivateIpAddresses": ("network-interface",),
    "ec2:AssociateAddress": ("network-interface",),
    "ec2:CreateRoute": ("route-table",),
    "ec2:CreateTags": ("network-interface", "route-table"),
    "ec2:DeleteRoute": ("route-table",),
    "ec2:ModifyNetworkInterfaceAttribute": ("network-interface",),
    "ec2:ReplaceRoute": ("route-table",),
}


@dataclass(frozen=True, kw_only=True)
class ArnScope:
    """The values for the {region} and {account} placeholders in ARNs. An unknown value is "*" (any)."""

    region: str = "*"
    account: str = "*"
    vpc: str | None = None  # The VPC to which wildcard resources are restricted, where the action allows it.

    @property
    def partition(self) -> str:
        """Return the AWS partition of the region. IAM does not accept "*" as the partition of an ARN."""
        return partition_of(self.region)

    def fill(self, arn: str) -> str:
        """Return `arn` with its {partition}, {region} and {account} placeholders substituted."""
        for name in ("partition", "region", "account"):
            arn = arn.replace(f"{{{name}}}", getattr(self, name))
        return arn


def build_policy(permissions: Iterable[Permission], scope: ArnScope) -> dict[str, Any]:
    """Return the IAM policy document that allows exactly `permissions`."""
    if scope.vpc:
        permissions = [part for permission in permissions for part in _restrict_to_vpc(permission, scope.vpc)]
    sids, resources = _group_by_action(permissions, scope)
    merged: dict[tuple[frozenset[str], str], list[str]] = defaultdict(list)
    for (action, condition), arns in resources.items():
        merged[frozenset(arns) if "*" not in arns else ANY_RESOURCE, condition].append(action)
    statements = [
        _statement(actions, arns, json.loads(condition), [sids[action, condition] for action in actions])
        for (arns, condition), actions in merged.items()
    ]
    statements.sort(key=lambda statement: (statement["Sid"], statement["Action"], statement["Resource"]))
    _make_sids_unique(statements)
    return {"Version": "2012-10-17", "Statement": statements}


def policy_size(policy: Mapping[str, Any]) -> int:
    """Return the length of a policy as IAM counts it, which excludes whitespace."""
    return len("".join(json.dumps(policy).split()))


def without_vpc(statement: Mapping[str, Any]) -> dict[str, Any]:
    """Return a statement without its restriction to a VPC."""
    condition = {
        operator: remaining
        for operator, test in statement.get("Condition", {}).items()
        if (remaining := {key: value for key, value in test.items() if key != VPC_KEY})
    }
    others = {key: value for key, value in statement.items() if key != "Condition"}
    return others | ({"Condition": condition} if condition else {})


def _restrict_to_vpc(permission: Permission, vpc: str) -> Iterator[Permission]:
    """Split a permission by action and resource, and restrict its wildcards unless it names a VPC itself."""
    test = {VPC_KEY: f"arn:*:ec2:*:*:vpc/{vpc}", **permission.conditions.get("ArnLike", {})}
    for action in permission.actions:
        wildcards = tuple(f":{kind}/*" for kind in _VPC_RESOURCES.get(action, ()))
        for arn in permission.resources:
            conditions = {**permission.conditions, **({"ArnLike": test} if arn.endswith(wildcards) else {})}
            yield replace(permission, actions=(action,), resources=(arn,), conditions=conditions)


def _group_by_action(
    permissions: Iterable[Permission], scope: ArnScope
) -> tuple[dict[tuple[str, str], set[str]], dict[tuple[str, str], set[str]]]:
    """Group the permissions by (action, condition), and return the statement IDs and the ARNs of each group.

    A condition is represented as canonical JSON so that it can be compared and sorted.
    """
    sids: dict[tuple[str, str], set[str]] = defaultdict(set)
    resources: dict[tuple[str, str], set[str]] = defaultdict(set)
    for permission in permissions:
        condition = json.dumps(_normalize_conditions(permission.conditions), sort_keys=True)
        for action in permission.actions:
            sids[action, condition].add(permission.why)
            resources[action, condition].update(map(scope.fill, permission.resources))
    return sids, resources


def _normalize_conditions(conditions: Mapping[str, Mapping[str, str | Sequence[str]]]) -> dict[str, Any]:
    return {
        operator: {key: value if isinstance(value, str) else sorted(value) for key, value in test.items()}
        for operator, test in conditions.items()
    }


def _statement(
    actions: list[str], resources: Set[str], condition: dict[str, Any], sids: list[set[str]]
) -> dict[str, Any]:
    read_only = all(action.partition(":")[2].startswith(_READ_ONLY_PREFIXES) for action in actions)
    unrestricted_read = read_only and resources == ANY_RESOURCE and not condition
    sid = "Look" if unrestricted_read else "And".join(sorted(set().union(*sids)))
    statement: dict[str, Any] = {
        "Sid": sid,
        "Effect": "Allow",
        "Action": sorted(actions),
        "Resource": sorted(resources),
    }
    return statement | ({"Condition": condition} if condition else {})


def _make_sids_unique(statements: list[dict[str, Any]]) -> None:
    """Append a number to each repeated statement ID (Sid), because IAM requires them to be unique."""
    seen: dict[str, int] = defaultdict(int)
    for statement in statements:
        seen[statement["Sid"]] += 1
        if seen[statement["Sid"]] > 1:
            statement["Sid"] += str(seen[statement["Sid"]])
