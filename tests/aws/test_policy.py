"""Tests that permissions are merged into a deterministic IAM policy that grants exactly what was
requested.
"""

import itertools
from typing import Any

import pytest

from agent.aws.policy import ArnScope, build_policy, policy_size
from recovery_kits.contract import Permission

SCOPE = ArnScope(region="cn-north-1", account="123456789012")
MOVE = Permission(
    why="Move", actions=("ec2:B", "ec2:A"), resources=("arn:{partition}:x:{region}:{account}:r/2",)
)
MORE = Permission(why="Move", actions=("ec2:A",), resources=("arn:{partition}:x:{region}:{account}:r/1",))
DESCRIBE = Permission(why="See", actions=("ec2:DescribeB", "ec2:DescribeA"))
READ_ONLY = Permission(why="Look", actions=("route53:GetChange", "ec2:DescribeA"))
CONDITIONAL = Permission(
    why="If", actions=("ec2:A",), conditions={"StringEquals": {"k": ("b", "a"), "j": "c"}}
)


def unconditional_grants(policy: dict[str, Any]) -> set[tuple[str, str]]:
    return {
        (action, arn)
        for each in policy["Statement"]
        if "Condition" not in each
        for action in each["Action"]
        for arn in each["Resource"]
    }


@pytest.mark.parametrize(
    ("region", "partition"),
    [
        ("ap-northeast-1", "aws"),
        ("cn-northwest-1", "aws-cn"),
        ("us-gov-east-1", "aws-us-gov"),
        ("eusc-de-east-1", "aws-eusc"),
        ("us-iso-west-1", "aws-iso"),
        ("us-isob-east-1", "aws-iso-b"),
        ("eu-isoe-west-1", "aws-iso-e"),
        ("eu-somewhere-9", "aws"),  # A region that is newer than botocore's list.
        ("*", "aws"),
    ],
)
def test_arn_uses_partition_of_region(region: str, partition: str) -> None:
    assert ArnScope(region=region).fill("arn:{partition}:s3:::b") == f"arn:{partition}:s3:::b"


def test_merging_permissions_grants_no_extra_action_resource_pairs() -> None:
    start = "arn:aws-cn:x:cn-north-1:123456789012:r/"
    assert unconditional_grants(build_policy([MOVE, MORE], SCOPE)) == {
        ("ec2:A", f"{start}1"),
        ("ec2:A", f"{start}2"),
        ("ec2:B", f"{start}2"),
    }


def test_wildcard_resource_subsumes_specific_resources() -> None:
    anywhere = Permission(why="All", actions=("ec2:A",))
    assert unconditional_grants(build_policy([MORE, anywhere], SCOPE)) == {("ec2:A", "*")}


def test_read_only_permissions_merge_into_one_statement() -> None:
    (statement,) = build_policy([DESCRIBE, READ_ONLY], SCOPE)["Statement"]
    actions = ["ec2:DescribeA", "ec2:DescribeB", "route53:GetChange"]
    assert statement == {"Sid": "Look", "Effect": "Allow", "Action": actions, "Resource": ["*"]}


def test_conditional_permission_gets_separate_statement() -> None:
    first, second = build_policy(
        [CONDITIONAL, Permission(why="If", actions=("ec2:A",), resources=("arn:r",))], SCOPE
    )["Statement"]
    condition = {"StringEquals": {"j": "c", "k": ["a", "b"]}}
    assert (first["Resource"], first["Condition"]) == (["*"], condition)
    assert (second["Resource"], "Condition" in second) == (["arn:r"], False)
    assert (first["Sid"], second["Sid"]) == ("If", "If2")


def test_policy_is_independent_of_permission_order() -> None:
    every = [
        build_policy(each, SCOPE)
        for each in itertools.permutations((MOVE, MORE, DESCRIBE, READ_ONLY, CONDITIONAL))
    ]
    assert all(each == every[0] for each in every)


def test_policy_size_excludes_whitespace() -> None:
    assert policy_size({"Version": "2012-10-17", "Statement": []}) == len(
        '{"Version":"2012-10-17","Statement":[]}'
    )
