"""Test that the IAM policies in docs/how-to/set-up-an-arbiter.md match the output of `kage iam-policy`.

A user who copies a documented policy must not grant more permissions than the generated policy does.
"""

import json
import re

from agent.arbiters.factory import arbiter_permissions
from agent.aws.policy import ArnScope, build_policy
from agent.config.schema.arbiter import ArbiterParameters, DynamoDbParameters, S3Parameters
from tests.machines.machine import PROJECT

HOME = ArnScope(region="ap-northeast-1", account="111122223333")


def test_documented_arbiter_policies_match_generated_cluster_scoped_policies() -> None:
    page = (PROJECT / "docs/how-to/set-up-an-arbiter.md").read_text()
    shown = [json.loads(text) for text in re.findall(r"```json\n(.*?)```", page, re.DOTALL)]
    arbiters: list[ArbiterParameters] = [
        DynamoDbParameters(table="kagemusha"),
        S3Parameters(bucket="example-kagemusha"),
    ]
    generated = [
        build_policy(arbiter_permissions(each, "garoon", ["groupware"]), HOME)["Statement"]
        for each in arbiters
    ]
    assert shown == generated
    assert all("garoon/" in json.dumps(statements) for statements in shown)
