"""Tests how `--elastic-ip`, `--dns-name` and `--target-group` are verified, against the fake AWS server."""

import json
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from botocore import xform_name

from agent.cli.common.arguments import read_options
from agent.cli.parser import parse_arguments
from agent.doctor.collect import parse_interfaces
from agent.guided.steps import StepError
from agent.protect.clients.outside_clients import OutsideClients
from agent.protect.data.migration import journal_path
from agent.provision.entry_points.lookup import EntryPointOptions, find_entry_points
from agent.provision.entry_points.model import EntryPoint, Nodes
from tests.aws_server.entry_points import NAME, EntryPoints
from tests.aws_server.fixtures import aws_process, aws_server, only_loopback, world
from tests.provision.test_aws_setup import NODES, VIP, NewAccount, account

__all__ = ["account", "aws_process", "aws_server", "only_loopback", "world"]

pytestmark = pytest.mark.slow


@pytest.fixture
def entries(account: NewAccount) -> EntryPoints:
    return EntryPoints(account.call, account.world)


def find(account: NewAccount, option: str) -> EntryPoint:
    """Look up an entry point for a service that runs on db-01."""

    def call(service: str, operation: str, **parameters: Any) -> Any:
        return account.call(service, xform_name(operation), **parameters)

    found = parse_interfaces(call("ec2", "DescribeNetworkInterfaces"))
    interfaces = {node.interfaces[0].address: found[node.interfaces[0].id] for node in account.world.nodes}
    nodes = Nodes(interfaces=interfaces, serving=["10.0.3.4"], direct_apis=["ec2", "dynamodb"])
    options = read_options(EntryPointOptions, parse_arguments(["protect", "app", option]))
    return find_entry_points(call, nodes, options)[0]


def test_setup_notes_outside_routes_and_keeps_granted_permissions(
    account: NewAccount, entries: EntryPoints
) -> None:
    account.assert_refused(*NODES, "--target-group=missing", words=("TargetGroupNotFound",))
    entries.make_subnets_public()
    assert account.set_up(*NODES, *VIP, *entries.options, "--yes") == 0, account.err
    assert "reach" not in account.err
    assert account.set_up(*NODES, *VIP, "--yes") == 0
    assert "clients cannot reach 10.1.0.10 over the internet (igw-" in account.err
    policy = json.dumps(account.statements())
    assert all(name in policy for name in (entries.allocation, entries.zone, NAME, entries.group))
    assert entries.destinations() == []


def test_entry_point_is_adopted_only_if_it_leads_to_the_active_node(
    account: NewAccount, entries: EntryPoints
) -> None:
    entries.point_at("db-02", port=9000)
    for option in entries.options:
        with pytest.raises(StepError, match="may serve clients there"):
            find(account, option)
    entries.point_at("db-01", port=9000)
    address, name, group = (find(account, option) for option in entries.options)
    assert address == find(account, f"--elastic-ip={entries.allocation}")
    assert (name.settings["adopt"], group.settings["port"]) == (True, 9000)
    assert "300 s" in name.notes[0]
    assert account.world.nodes[1].instance_id in group.notes[0]


def test_elastic_ip_must_cut_off_neither_clients_nor_standbys(
    account: NewAccount, entries: EntryPoints
) -> None:
    obstacles = str(find(account, entries.options[0]).obstacles)
    assert "no route to an internet gateway" in obstacles
    assert "10.0.6.4 could not reach ec2 or dynamodb" in obstacles
    entries.make_subnets_public()
    assert not find(account, entries.options[0]).obstacles
    entries.point_at("db-01")
    other = account.call("ec2", "allocate_address", Domain="vpc")["PublicIp"]
    assert f"loses its public address {entries.public}" in str(
        find(account, f"--elastic-ip={other}").obstacles
    )


def test_name_is_refused_if_another_record_answers_or_its_zone_is_unclear(
    account: NewAccount, entries: EntryPoints
) -> None:
    for name, record, reason in (
        ("a", ("a", "CNAME", "other.example"), "type CNAME"),
        ("x.y.b", ("*.b", "A", "10.0.9.9"), "wildcard"),
        ("x.c", ("c", "NS", "ns.other.example"), "name servers"),
    ):
        entries.write_record(f"{record[0]}.shop.example", *record[1:])
        with pytest.raises(StepError, match=reason):
            find(account, f"--dns-name={name}.shop.example")
    public = entries.create_zone()
    for name, reason in ((NAME, "several hosted zones"), ("app.myshop.example", "no hosted zone")):
        with pytest.raises(StepError, match=reason):
            find(account, f"--dns-name={name}")
    entry = find(account, f"--dns-name={NAME.upper()}.:{public}")
    assert entry.identity == {"kit": "route53", "hosted_zone_id": public, "name": NAME}
    assert "is public" in entry.notes[0]


def test_group_of_type_ip_gets_the_addresses_of_the_nodes(account: NewAccount) -> None:
    group = {"Protocol": "TCP", "Port": 80, "VpcId": account.world.vpc_id, "TargetType": "ip"}
    arn = account.call("elbv2", "create_target_group", Name="a", **group)["TargetGroups"][0]["TargetGroupArn"]
    assert find(account, f"--target-group={arn}").settings["addresses"] == ["10.0.3.4", "10.0.6.4"]


@pytest.mark.parametrize("option", ["--elastic-ip=*", "--dns-name=https://a.example", "--target-group="])
def test_malformed_entry_point_is_a_usage_error(option: str) -> None:
    with pytest.raises(SystemExit, match="2"):
        parse_arguments(["protect", "app", option])


def test_unreachable_aws_does_not_block_the_resumption_of_a_move(tmp_path: Path, only_loopback: None) -> None:
    options = parse_arguments(["protect", "app", "--target-group=web", f"--state-dir={tmp_path}"])
    cluster = Mock(options=options, values={"comm_path": {"main": {"a": "10.0.3.4"}}})
    with pytest.raises(StepError, match="cannot find the nodes"):
        OutsideClients(cluster, "app", [], nodes=["a"], active="a")
    journal_path(cluster, "app").parent.mkdir(exist_ok=True)
    journal_path(cluster, "app").touch()
    (step,) = OutsideClients(cluster, "app", [], nodes=["a"], active="a").steps
    with pytest.raises(StepError, match="cannot find the nodes"):
        step.apply()
