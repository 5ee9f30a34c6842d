"""Tests of the existing-vpc example, applied to the reference cluster's VPC on the mock AWS server.

Overrides add a third node and give the nodes different CPU architectures.
"""

import json
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.config.edit import with_replacement_host, without_node
from tests.aws_server import AwsServer
from tests.terraform import tool
from tests.terraform.account import Account

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_800)]
ARM = {
    "instance_type": "t4g.medium",
    "package": {"source": "https://packages.example.com/kagemusha_arm64.deb", "sha256": "1" * 64},
}


@pytest.fixture
def account(modules_of_each: Path) -> Iterator[Account]:
    """Yield an account in which nothing has been applied yet."""
    with AwsServer() as server:
        made = Account(server, modules_of_each / "examples/existing-vpc")
        yield made
        made.ec2.close()


def test_cluster_in_existing_vpc_deletes_nodes_and_data_only_on_request(
    account: Account,
) -> None:
    amd64, arm64 = account.images.values()
    account.apply(protected=True, db_01={}, db_02=ARM, db_03={})
    assert account.created_instances() == {"shop-db-01": amd64, "shop-db-02": arm64, "shop-db-03": amd64}
    tool.terraform(account.folder, "plan", "-detailed-exitcode")  # Exits with 2 if there are pending changes.
    copies = account.data_volumes()
    assert copies.keys() == {"shop-db-01-data", "shop-db-02-data", "shop-db-03-data"}

    with pytest.raises(tool.TerraformError, match="The cluster is protected"):
        tool.terraform(account.folder, "destroy", "-auto-approve")
    with pytest.raises(tool.TerraformError, match="The cluster is protected"):
        account.apply(protected=True, db_01={}, db_02=ARM)
    assert len(account.created_instances()) == 3
    assert account.data_volumes() == copies

    # Allow the deletion of db-03. db-01 changes its CPU architecture and keeps its data volume.
    account.apply(protected=True, db_01=ARM, db_02=ARM, db_03={"deletion_protection": False})
    assert account.created_instances() == {"shop-db-01": arm64, "shop-db-02": arm64, "shop-db-03": amd64}
    assert account.data_volumes() == copies

    tool.terraform(account.folder, "state", "rm", 'module.cluster.module.node["db-03"].aws_ebs_volume.data')
    in_force = without_node(_cluster_toml(account), "db-03")  # As `kage node remove` does.
    account.configure({"db-01": ARM, "db-02": ARM}, deletion_protection=False, replaced=["db-03"])
    account.run_apply()
    assert account.created_instances().keys() == {"shop-db-01", "shop-db-02"}
    assert account.data_volumes() == copies
    assert tomllib.loads(_cluster_toml(account)) == tomllib.loads(in_force)

    # Change the addresses of db-02. The resulting file must equal the one that `kage node replace` writes.
    paths = {"cluster": "10.0.6.44", "replication": "10.0.14.44"}
    nodes = {"db-01": ARM, "db-02": ARM | {"addresses": list(paths.values())}}
    account.configure(nodes, deletion_protection=False, replaced=["db-03", "db-02"])
    account.run_apply()
    assert account.data_volumes() == copies
    assert tomllib.loads(_cluster_toml(account)) == tomllib.loads(
        with_replacement_host(in_force, "db-02", paths)
    )

    before = account.snapshots()
    tool.terraform(account.folder, "destroy", "-auto-approve", "-parallelism=40")
    assert not account.created_instances()
    kept = copies.pop("shop-db-03-data")
    assert account.data_volumes() == {"shop-db-03-data": kept}
    assert account.snapshots() - before == set(copies.values())


def _cluster_toml(account: Account) -> str:
    state = json.loads((account.folder / "terraform.tfstate").read_text())
    text: str = state["outputs"]["cluster"]["value"]["cluster_toml"]
    return text
