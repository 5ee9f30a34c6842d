"""Configurations and policies for the tests of the mock account."""

import json
from pathlib import Path
from typing import Any

from agent.config.load import load
from agent.mock.aws.account import Account
from agent.mock.aws.planning import plan_account
from recovery_kits.registry import kits
from tests.machines.settings import Settings, overlay

EXAMPLES = sorted((Path(__file__).parents[2] / "examples").glob("*/cluster.toml"))
ROUTE = "hierarchy.app.resource.route"
TABLES = ("rtb-0000000000000000a", "rtb-0000000000000000c")
INSTANCES = {"a": "i-0aaaaaaaaaaaaaaaa", "b": "i-0bbbbbbbbbbbbbbbb"}
FENCING: Settings = {
    "fencing.level.ec2": {"priority": 1, "kind": "ec2", "action": "reboot"},
    **{f"fencing.level.ec2.node.{node}.instance": instance for node, instance in INSTANCES.items()},
}
TEXT = f"""
[cluster]
name = "shop"
quorum = "majority"
key_file = "/etc/kagemusha/cluster.key"
[arbiter]
kind = "dynamodb"
table = "votes"
[comm_path.first]
priority = 1
a = "10.0.3.4"
b = "10.0.6.4"
[hierarchy.app]
nodes = ["a", "b"]
[{ROUTE}]
kit = "route"
destination = "10.1.0.10/32"
route_tables = {json.dumps(TABLES)}
"""


def plan(directory: Path, settings: Settings | None = None, policy: Any = None) -> Account:
    """Return the account for `TEXT` with `settings`, and with the given policy document, if any."""
    file, policy_file = directory / "cluster.toml", directory / "policy.json"
    file.write_text(overlay(TEXT, settings or {}))
    policy_file.write_text(json.dumps(policy))
    return plan_account(load(file, kits()), None if policy is None else policy_file)


def allow(action: Any = "*", resource: Any = "*", **more: Any) -> dict[str, Any]:
    return {"Effect": "Allow", "Action": action, "Resource": resource, **more}
