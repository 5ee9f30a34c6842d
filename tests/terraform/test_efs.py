"""Tests of the EFS example, a cluster without a mirror, on the mock AWS server."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.config.load import parse
from recovery_kits.registry import kits
from tests.aws_server import AwsServer
from tests.terraform import tool
from tests.terraform.account import Account

pytestmark = pytest.mark.timeout(900)
NODES = ("db-01", "db-02")


@pytest.fixture
def account(modules: Path, tmp_path: Path) -> Iterator[Account]:
    """Yield an account with the example configured for two nodes, but not applied."""
    folder = tool.copy_modules(tmp_path) / "examples/efs"
    tool.initialise_like(modules / "lab", folder)
    with AwsServer() as server:
        made = Account(server, folder)
        subnets = {node: made.subnets[node] for node in NODES}
        (folder / "two.auto.tfvars.json").write_text(json.dumps({"subnet_ids": subnets}))
        made.configure({node: {} for node in NODES})
        yield made
        made.ec2.close()


def test_plan_has_mount_targets_and_no_data_volumes(account: Account) -> None:
    planned = account.plan_actions()
    assert {f'aws_efs_mount_target.node["{node}"]' for node in NODES} <= planned.keys()
    assert 'module.cluster.module.node["db-01"].aws_instance.this' in planned
    assert not [address for address in planned if "volume" in address]


@pytest.mark.long
def test_each_node_mounts_the_target_in_its_own_zone(account: Account) -> None:
    account.run_apply()
    state = json.loads((account.folder / "terraform.tfstate").read_text())
    config = parse(state["outputs"]["cluster"]["value"]["cluster_toml"], Path("/c.toml"), kits())
    (targets,) = (resource for resource in state["resources"] if resource["type"] == "aws_efs_mount_target")
    assert config.notes == ()
    assert config.resources.keys() == {"fs-efs", "web", "ip-vip", "route-vip"}
    assert {node: own.device for node, own in config.resources["fs-efs"].parameters.items()} == {
        target["index_key"]: f"{target['attributes']['ip_address']}:/" for target in targets["instances"]
    }
