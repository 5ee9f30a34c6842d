"""Tests of route table discovery (`route_tables_by`), and of the cache of discovered tables."""

import os
from contextlib import closing
from dataclasses import dataclass, replace
from ipaddress import ip_network

import pytest

from agent.core.enums import Health
from recovery_kits.contract import KitError, NotShownYet, Unanswered, WorksInPart
from recovery_kits.route import RouteKit
from recovery_kits.route.cache import MAX_FILE_BYTES
from tests.aws_server import AwsServer, Rule, World, throttle
from tests.aws_server.world import IMAGE
from tests.kits.route.harness import Node, operations, target, targets

CREATE, REPLACE, DESCRIBE = "ec2:CreateRoute", "ec2:ReplaceRoute", "ec2:DescribeRouteTables"
FIND_VPC = "ec2:DescribeNetworkInterfaces"
BY_VIP, BY_TAG = "vip", "tag:cluster=garoon"


@pytest.fixture
def account(aws_server: AwsServer, world: World) -> Account:
    """Return the account, after adding the discovery tag to the cluster's route tables."""
    account = Account(aws_server, world)
    account.tag(*world.route_tables)
    return account


@dataclass(frozen=True)
class Account:
    """Helpers that change route tables outside the kit, as an operator would."""

    server: AwsServer
    world: World

    def make_table(self, vpc: str | None = None) -> str:
        with closing(self.server.ec2()) as client:
            made = client.create_route_table(VpcId=vpc or self.world.vpc_id)["RouteTable"]["RouteTableId"]
            self.server.clear_calls_and_faults()
            return made

    def route(self, table: str, interface: str) -> None:
        with closing(self.server.ec2()) as client:
            client.create_route(
                RouteTableId=table,
                DestinationCidrBlock=self.world.destination,
                NetworkInterfaceId=interface,
            )
        self.server.clear_calls_and_faults()

    def delete_route(self, table: str) -> None:
        with closing(self.server.ec2()) as client:
            client.delete_route(RouteTableId=table, DestinationCidrBlock=self.world.destination)
        self.server.clear_calls_and_faults()

    def tag(self, *tables: str) -> None:
        with closing(self.server.ec2()) as client:
            client.create_tags(Resources=tables, Tags=[{"Key": "cluster", "Value": "garoon"}])
        self.server.clear_calls_and_faults()

    def untag(self, *tables: str) -> None:
        with closing(self.server.ec2()) as client:
            client.delete_tags(Resources=tables, Tags=[{"Key": "cluster"}])
        self.server.clear_calls_and_faults()

    def target(self, table: str) -> str | None:
        return target(self.server, table, self.world.destination)


@pytest.mark.parametrize("by", [BY_VIP, BY_TAG])
def test_restore_updates_only_discovered_tables(
    db_02: Node, account: Account, aws_server: AwsServer, world: World, by: str
) -> None:
    other = account.make_table()
    for _ in range(2):
        db_02.restore(route_tables_by=by)
        assert targets(aws_server, world) == [db_02.interface] * 2
        assert db_02.check(route_tables_by=by).health is Health.OK
    assert account.target(other) is None


def test_tag_discovery_includes_table_without_route(db_02: Node, account: Account) -> None:
    table = account.make_table()
    account.tag(table)
    db_02.restore(route_tables_by=BY_TAG)
    assert account.target(table) == db_02.interface


@pytest.mark.parametrize("by", [BY_VIP, BY_TAG])
def test_discovery_ignores_matching_table_in_other_vpc(
    db_02: Node, account: Account, aws_server: AwsServer, by: str
) -> None:
    with closing(aws_server.ec2()) as client:
        vpc = client.create_vpc(CidrBlock="10.9.0.0/16")["Vpc"]["VpcId"]
        subnet = client.create_subnet(VpcId=vpc, CidrBlock="10.9.1.0/24")["Subnet"]["SubnetId"]
        made = client.create_network_interface(SubnetId=subnet)["NetworkInterface"]["NetworkInterfaceId"]
    table = account.make_table(vpc)
    account.tag(table)
    account.route(table, made)
    db_02.restore(route_tables_by=by)
    assert account.target(table) == made


@pytest.mark.usefixtures("at_once")
def test_only_first_discovery_needs_extra_call_for_vpc(
    db_02: Node, account: Account, aws_server: AwsServer
) -> None:
    db_02.check(route_tables_by=BY_VIP)
    assert operations(aws_server) == [FIND_VPC, DESCRIBE]
    aws_server.clear_calls_and_faults()
    db_02.check(route_tables_by=BY_VIP)
    assert operations(aws_server) == [DESCRIBE]
    aws_server.clear_calls_and_faults()
    db_02.restore(route_tables_by=BY_VIP)  # Cached tables are written without a prior read.
    assert operations(aws_server) == [REPLACE, REPLACE, DESCRIBE]


@pytest.mark.usefixtures("at_once")
def test_configured_vpc_is_not_looked_up(db_02: Node, account: Account, aws_server: AwsServer) -> None:
    db_02.check(route_tables_by=BY_VIP, vpc=account.world.vpc_id)
    assert operations(aws_server) == [DESCRIBE]


@pytest.mark.parametrize("by", [BY_VIP, BY_TAG])
def test_check_discovers_new_table_and_recover_updates_it(
    db_01: Node, db_02: Node, account: Account, by: str
) -> None:
    db_01.restore(route_tables_by=by)
    table = account.make_table()
    account.tag(table)
    account.route(table, db_02.interface)
    check = db_01.check(route_tables_by=by)
    assert (check.health, check.why) == (
        Health.FAILED,
        f"{table} points at {db_02.interface} instead of {db_01.interface}",
    )
    assert any("found the route tables" in line and table in line for line in db_01.log)
    db_01.recover(route_tables_by=by)
    assert account.target(table) == db_01.interface
    assert db_01.check(route_tables_by=by).health is Health.OK


@pytest.mark.parametrize("by", [BY_VIP, BY_TAG])
def test_restore_discovers_new_table(db_02: Node, db_01: Node, account: Account, by: str) -> None:
    db_02.check(route_tables_by=by)
    table = account.make_table()
    account.tag(table)
    account.route(table, db_01.interface)
    db_02.restore(route_tables_by=by)
    assert account.target(table) == db_02.interface


@pytest.mark.parametrize("by", [BY_VIP, BY_TAG])
def test_deleted_route_fails_check_and_is_recreated(
    db_01: Node, account: Account, world: World, by: str
) -> None:
    db_01.restore(route_tables_by=by)
    account.delete_route(world.route_tables[1])
    check = db_01.check(route_tables_by=by)
    assert (check.health, check.why) == (
        Health.FAILED,
        f"{world.route_tables[1]} has no route to the destination",
    )
    db_01.recover(route_tables_by=by)
    assert account.target(world.route_tables[1]) == db_01.interface


def test_restore_creates_no_route_in_untagged_table(db_02: Node, account: Account, world: World) -> None:
    """The table is still in the node's cache, but has since been reassigned."""
    db_02.check(route_tables_by=BY_TAG)
    account.untag(world.route_tables[1])
    account.delete_route(world.route_tables[1])
    db_02.restore(route_tables_by=BY_TAG)
    assert account.target(world.route_tables[1]) is None
    assert db_02.check(route_tables_by=BY_TAG).health is Health.OK


def test_deleted_cached_table_does_not_fail_restore(
    db_02: Node, account: Account, aws_server: AwsServer
) -> None:
    table = account.make_table()
    account.route(table, db_02.interface)
    db_02.check(route_tables_by=BY_VIP)
    with closing(aws_server.ec2()) as client:
        client.delete_route_table(RouteTableId=table)
    db_02.restore(route_tables_by=BY_VIP)
    assert db_02.check(route_tables_by=BY_VIP).health is Health.OK


@pytest.mark.parametrize("fault", [throttle(DESCRIBE), Rule(operation=DESCRIBE, fault="drop-before")])
@pytest.mark.parametrize("by", [BY_VIP, BY_TAG])
def test_restore_uses_cached_tables_when_discovery_fails(
    db_02: Node, account: Account, aws_server: AwsServer, world: World, by: str, fault: Rule
) -> None:
    db_02.check(route_tables_by=by)
    aws_server.control.set_faults(fault)
    with pytest.raises(NotShownYet, match="cannot read the route back"):
        db_02.restore(route_tables_by=by)
    aws_server.control.set_faults()
    assert targets(aws_server, world) == [db_02.interface] * 2


def test_restore_creates_no_route_in_cached_table_when_discovery_fails(
    db_02: Node, account: Account, aws_server: AwsServer, world: World
) -> None:
    db_02.check(route_tables_by=BY_VIP)
    account.delete_route(world.route_tables[1])
    aws_server.control.set_faults(throttle(DESCRIBE))
    with pytest.raises(NotShownYet):
        db_02.restore(route_tables_by=BY_VIP)
    assert CREATE not in operations(aws_server)


def test_deleted_cached_table_is_inconclusive_when_discovery_fails(
    db_02: Node, account: Account, aws_server: AwsServer
) -> None:
    table = account.make_table()
    account.route(table, db_02.interface)
    db_02.check(route_tables_by=BY_VIP)
    with closing(aws_server.ec2()) as client:
        client.delete_route_table(RouteTableId=table)
    aws_server.control.set_faults(throttle(DESCRIBE))
    with pytest.raises(Unanswered):
        db_02.restore(route_tables_by=BY_VIP)


@pytest.mark.parametrize("operation", [DESCRIBE, FIND_VPC])
def test_failed_discovery_without_cache_is_inconclusive(
    db_02: Node, account: Account, aws_server: AwsServer, operation: str
) -> None:
    aws_server.control.set_faults(throttle(operation))
    with pytest.raises(Unanswered, match="RequestLimitExceeded"):
        db_02.restore(route_tables_by=BY_VIP)
    assert db_02.check(route_tables_by=BY_VIP).health is Health.UNKNOWN
    assert REPLACE not in operations(aws_server)


@pytest.mark.parametrize(
    ("by", "problem", "remedy"),
    [
        (BY_VIP, "has a route to 10.1.0.10/32", "aws ec2 create-route --route-table-id rtb-… --dest"),
        (BY_TAG, "has the tag cluster=garoon", "aws ec2 create-tags --resources rtb-… --tags Key=cluster,V"),
    ],
)
def test_empty_discovery_fails_with_remedy(
    db_02: Node, account: Account, world: World, by: str, problem: str, remedy: str
) -> None:
    for table in world.route_tables:
        account.untag(table)
        account.delete_route(table)
    (finding,) = db_02.validate(route_tables_by=by)
    assert finding.problem == f"no route table in {world.vpc_id} {problem}"
    assert remedy in finding.remedy
    with pytest.raises(KitError) as caught:
        db_02.restore(route_tables_by=by)
    assert not isinstance(caught.value, Unanswered)
    assert finding.problem in str(caught.value)
    assert finding.remedy in str(caught.value)
    assert db_02.check(route_tables_by=by).health is Health.FAILED


def test_validate_passes_without_writing_cache(db_02: Node, account: Account) -> None:
    assert list(db_02.validate(route_tables_by=BY_VIP)) == []
    assert not db_02.cache_file.exists()


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"{",
        b"\xff\xfe",
        b"[]",
        b'{"of": 7}',
        b'{"of": "vip 10.1.0.10/32 None", "tables": ["; rm -rf /"]}',
        b'{"of": "vip 10.7.7.7/32 None", "interface": "eni-1", "vpc": "vpc-1", "tables": []}',
        b" " * (MAX_FILE_BYTES + 1),
    ],
)
def test_corrupt_or_foreign_cache_is_ignored(
    db_02: Node, account: Account, aws_server: AwsServer, world: World, content: bytes
) -> None:
    db_02.cache_file.parent.mkdir(parents=True)
    db_02.cache_file.write_bytes(content)
    db_02.restore(route_tables_by=BY_VIP)
    assert targets(aws_server, world) == [db_02.interface] * 2
    assert world.route_tables[0] in db_02.cache_file.read_text()


def test_unwritable_cache_does_not_block_restore(
    db_02: Node, account: Account, aws_server: AwsServer, world: World
) -> None:
    db_02.cache_file.parent.parent.mkdir()
    db_02.cache_file.parent.write_text("a file where there should be a folder")
    db_02.restore(route_tables_by=BY_VIP)
    assert targets(aws_server, world) == [db_02.interface] * 2
    assert any("cannot save the route table cache" in line for line in db_02.log)


def test_hung_cache_read_does_not_block_restore(
    db_02: Node, account: Account, aws_server: AwsServer, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recovery_kits.route.cache.DISK_TIMEOUT_S", 0.5)
    db_02.cache_file.parent.mkdir(parents=True)
    os.mkfifo(db_02.cache_file)  # Opening a FIFO blocks until it has a writer.
    try:
        db_02.restore(route_tables_by=BY_VIP)
        assert targets(aws_server, world) == [db_02.interface] * 2
        assert any("the existing file has not been read" in line for line in db_02.log)
        assert db_02.cache_file.is_fifo()
    finally:
        os.close(os.open(db_02.cache_file, os.O_RDWR))  # Unblock the reading thread.


@pytest.mark.usefixtures("account")
def test_discovered_and_listed_tables_are_same_managed_objects(db_02: Node) -> None:
    named = set(db_02.run_action(db_02.kit().touches_here()))
    assert named
    for by in (BY_VIP, BY_TAG):
        assert set(db_02.run_action(db_02.kit(route_tables_by=by).touches_here())) == named


def _deny(table: str) -> Rule:
    return Rule(operation="ec2:*Route", body=table, fault="error", status=403, code="UnauthorizedOperation")


@pytest.mark.parametrize("count", [1, 2])
def test_untagged_table_that_routes_to_node_follows_takeover_without_cache(
    db_01: Node, db_02: Node, account: Account, world: World, count: int
) -> None:
    account.untag(*world.route_tables[:count])
    assert db_01.check(route_tables_by=BY_TAG).health is Health.OK
    assert [finding.note for finding in db_02.validate(route_tables_by=BY_TAG)] == [True]
    db_02.restore(route_tables_by=BY_TAG)
    assert targets(account.server, world) == [db_02.interface] * 2


def test_denied_untagged_table_blocks_planned_move_but_neither_failover_nor_return(
    db_01: Node, db_02: Node, account: Account, world: World
) -> None:
    table = world.route_tables[0]
    account.untag(table)
    account.server.control.set_faults(_deny(table))
    (finding,) = db_02.validate(route_tables_by=BY_TAG)
    assert (finding.access, finding.note, finding.code) == (True, False, "denied")
    assert finding.remedy == f"aws ec2 create-tags --resources {table} --tags Key=cluster,Value=garoon"
    with pytest.raises(WorksInPart, match=finding.remedy):
        db_02.restore(route_tables_by=BY_TAG)
    assert targets(account.server, world) == [db_01.interface, db_02.interface]
    assert all(finding.note for finding in db_01.validate(route_tables_by=BY_TAG))
    db_01.restore(route_tables_by=BY_TAG)
    assert targets(account.server, world) == [db_01.interface] * 2


@pytest.mark.usefixtures("at_once")
def test_route_to_other_host_is_left_if_untagged_and_reported_if_tagged_by_setup(
    db_02: Node, account: Account, world: World
) -> None:
    table = account.make_table()
    with closing(account.server.ec2()) as client:
        created = client.run_instances(ImageId=IMAGE, MinCount=1, MaxCount=1, SubnetId=world.subnets["app-a"])
        other = created["Instances"][0]["NetworkInterfaces"][0]["NetworkInterfaceId"]
        client.create_tags(
            Resources=[table, *world.route_tables], Tags=[{"Key": "kagemusha-shop", "Value": "vip"}]
        )
    account.route(table, other)
    (finding,) = db_02.validate(route_tables_by="tag:kagemusha-shop=vip")
    assert finding.problem.startswith(f"{table} routes {world.destination} to {other}")
    db_02.restore(route_tables_by=BY_TAG)
    assert account.target(table) == other


@pytest.mark.usefixtures("at_once")
def test_table_without_tag_and_route_is_reported_across_restarts_until_excluded(
    db_01: Node, account: Account, world: World
) -> None:
    def audit() -> list[str]:
        findings = db_01.run_action(db_01.kit(route_tables_by=BY_TAG).audit(db_01.agent.aws))
        return [finding.problem for finding in findings if not finding.note]

    table = world.route_tables[0]
    assert audit() == []
    account.untag(table)
    account.delete_route(table)
    for _ in range(2):
        (problem,) = audit()
        assert f"{table}, and clients there have lost their route" in problem
    with closing(account.server.ec2()) as client:
        client.create_tags(Resources=[table], Tags=[{"Key": "cluster", "Value": "off"}])
    assert audit() == []


@pytest.mark.usefixtures("at_once")
def test_route_to_cluster_node_outside_hierarchy_passes_validation(db_02: Node, account: Account) -> None:
    """`kage protect` starts with one node, and an earlier service may have left its route to the other."""
    with closing(account.server.ec2()) as client:
        client.create_tags(
            Resources=account.world.route_tables, Tags=[{"Key": "kagemusha-shop", "Value": "vip"}]
        )
    kit = db_02.kit(route_tables_by="tag:kagemusha-shop=vip")
    site = replace(kit.tools.site, nodes={"db-02": kit.tools.site.nodes["db-02"]})
    assert db_02.run_action(RouteKit(kit.parameters, replace(kit.tools, site=site)).validate()) == []


@pytest.mark.parametrize("key", ["cluster", "zone"])
def test_resources_for_the_same_network_keep_their_own_tables(
    db_01: Node, db_02: Node, account: Account, world: World, key: str
) -> None:
    network = ip_network("192.168.0.0/16")
    account.untag(world.route_tables[1])
    with closing(account.server.ec2()) as client:
        client.create_tags(Resources=[world.route_tables[1]], Tags=[{"Key": key, "Value": "other"}])
    db_01.restore(destination=network, route_tables_by=BY_TAG)
    db_02.restore(destination=network, route_tables_by=f"tag:{key}=other")
    assert targets(account.server, world, str(network)) == [db_01.interface, db_02.interface]
    assert db_01.check(destination=network, route_tables_by=BY_TAG).health is Health.OK
