"""The account that is derived from a configuration."""

import json
import random
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import pytest

from agent.cli.main import main
from agent.config.load import load
from agent.mock.aws.planning import plan_account
from agent.mock.aws.subnets import Subnets
from agent.mock.errors import MockError
from recovery_kits.registry import kits
from tests.mock.files import EXAMPLES, FENCING, INSTANCES, ROUTE, TABLES, allow, plan


@pytest.mark.parametrize("file", EXAMPLES, ids=lambda file: file.parent.name)
def test_example_gets_its_addresses_and_the_output_of_iam_policy(
    file: Path, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    config = load(file, kits())
    account = plan_account(config)
    assert {node.name: [eni.address.ip for eni in node.interfaces] for node in account.instances} == {
        node: [path.addresses[node] for path in config.paths] for node in config.cluster.nodes
    }
    assert tuple(table.id for table in account.route_tables) == TABLES
    assert (
        main(["--config", str(file), "iam-policy", "--account", account.id, "--region", account.region]) == 0
    )
    assert json.loads(account.policy) == json.loads(capsys.readouterr().out)
    (policy_file := tmp_path / "policy.json").write_text(account.policy)
    assert plan_account(config, policy_file) == account


def test_account_has_the_instances_and_region_of_the_file(tmp_path: Path) -> None:
    account = plan(tmp_path, {**FENCING, "aws.region": "eu-west-1"})
    assert {instance.name: instance.id for instance in account.instances} == INSTANCES
    assert account.region == account.environment()["AWS_DEFAULT_REGION"] == "eu-west-1"


def test_account_adopts_the_ids_that_only_the_policy_names(tmp_path: Path) -> None:
    table = "arn:aws:ec2:us-west-2:111122223333:route-table/rtb-0123456789abcdef0"
    condition = {"ArnLike": {"ec2:Vpc": "arn:*:ec2:*:*:vpc/vpc-0123abcd"}}
    search = {f"{ROUTE}.route_tables": None, f"{ROUTE}.route_tables_by": "vip"}
    account = plan(tmp_path, search, {"Statement": allow("ec2:*", table, Condition=condition)})
    assert (account.id, account.region, account.vpc) == ("111122223333", "us-west-2", "vpc-0123abcd")
    assert [table.id for table in account.route_tables] == ["rtb-0123456789abcdef0"]


@pytest.mark.parametrize(
    ("named", "devices"), [("auto", ["eth0"]), ("ens5", ["ens5"]), ("eth1", ["eth0", "eth1"])]
)
def test_node_has_the_device_that_the_file_names(tmp_path: Path, named: str, devices: list[str]) -> None:
    account = plan(tmp_path, {f"{ROUTE}.device": named})
    interfaces = account.instances[0].interfaces
    assert [interface.device for interface in interfaces] == devices
    assert account.route_tables[0].routes == {"10.1.0.10/32": interfaces[-1].id}


@pytest.mark.parametrize("addresses", [("127.0.0.1", "127.0.0.2"), ("fd00::1", "fd00::2")])
def test_address_that_the_vpc_cannot_have_is_refused(tmp_path: Path, addresses: tuple[str, str]) -> None:
    with pytest.raises(MockError, match=f"cluster.toml: comm_path.first.a: .* cannot use {addresses[0]}"):
        plan(tmp_path, {"comm_path.first.a": addresses[0], "comm_path.first.b": addresses[1]})


def test_destination_beside_a_node_is_refused(tmp_path: Path) -> None:
    with pytest.raises(MockError, match=r"10\.0\.3\.5/32 is in the subnet of the node at 10\.0\.3\.4"):
        plan(tmp_path, {f"{ROUTE}.destination": "10.0.3.5/32"})


def test_subnets_are_disjoint_and_exclude_the_destination() -> None:
    built = 0
    for seed in range(150):
        rng = random.Random(seed)
        virtual, *hosts = (IPv4Address("10.0.0.0") + offset for offset in rng.sample(range(1, 1024), 4))
        try:
            subnets = Subnets(hosts, [virtual], [IPv4Network(virtual), IPv4Network("0.0.0.0/0")])
            located = [*map(subnets.locate, hosts), subnets.add_spare()]
            ranges = subnets.ranges()
        except MockError:
            continue
        built += 1
        networks = {host.network for host in located}
        assert not any(one.overlaps(other) for one in networks for other in networks - {one}), seed
        assert not any(virtual in block for block in ranges), seed
        for host in located:
            assert any(host.network.subnet_of(block) for block in ranges), seed
            assert host.ip not in (host.network[0], host.network[-1]), seed
            assert subnets.gateway(host).ip not in hosts, seed
    assert built > 120


@pytest.mark.parametrize("nodes", [["a", "b"], ["b", "a"]])
def test_route_first_leads_to_the_preferred_node_of_its_hierarchy(tmp_path: Path, nodes: list[str]) -> None:
    account = plan(tmp_path, {"hierarchy.app.nodes": nodes})
    interfaces = {instance.name: instance.interfaces[0].id for instance in account.instances}
    assert account.route_tables[0].routes == {"10.1.0.10/32": interfaces[nodes[0]]}
