"""Tests of discovering backends by EC2 tag."""

import asyncio
import tempfile
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from agent.aws.metadata import ENDPOINT_VARIABLE
from agent.config.errors import BadParameter
from agent.config.schema.balancer_pools import Pool, PoolTable
from recovery_kits.contract import Site, Tools
from recovery_kits.haproxy import HaproxyKit, HaproxyParameters
from recovery_kits.haproxy.discovery import BackendDiscovery
from tests.aws_server import AwsServer, World
from tests.aws_server.faults import Rule
from tests.aws_server.world import IMAGE
from tests.kits.aws_harness import Agent, no_command
from tests.kits.haproxy.clients import free_address, http_get, run_until
from tests.kits.haproxy.conftest import FakeBackend
from tests.support.services import make_kit_conditions

BY_TAG = Pool("shop", PoolTable(members_by="tag:pool=shop", port=8080))


@pytest.fixture
def folder() -> Iterator[Path]:
    """Yield a temporary state directory for one node."""
    with tempfile.TemporaryDirectory() as made:
        yield Path(made)


@pytest.fixture
def agent(aws_server: AwsServer, world: World, monkeypatch: pytest.MonkeyPatch) -> Iterator[Agent]:
    """Yield an agent on db-01 that has not cached the identity of another test's instance."""
    monkeypatch.setenv(ENDPOINT_VARIABLE, aws_server.add_metadata(world.profile("db-01")).url)
    with closing(Agent(10_000)) as made:
        yield made


@pytest.mark.usefixtures("at_once")
def test_discovery_follows_tag_but_keeps_backends_on_error_or_empty_result(
    aws_server: AwsServer, agent: Agent, world: World, folder: Path
) -> None:
    site = Site(cluster="garoon", state_dir=folder, runtime_dir=folder)
    tools = Tools("lb-web", "db-01", no_command, agent.aws, site=site)
    first, second = (node.instance_id for node in world.nodes)
    tag = [{"Key": "pool", "Value": "shop"}]

    def found() -> tuple[str, ...]:
        """Return the backends that a newly started agent discovers."""
        return agent.run(_found(BackendDiscovery(BY_TAG, tools)))

    async def _found(finder: BackendDiscovery) -> tuple[str, ...]:
        await finder.refresh()
        return (await finder.resolved_pool()).settings.members

    with closing(aws_server.ec2()) as client:
        assert found() == ()
        client.create_tags(Resources=[first, second], Tags=tag)
        assert found() == ("10.0.3.4:8080", "10.0.6.4:8080")
        client.delete_tags(Resources=[first], Tags=tag)
        aws_server.control.set_faults(Rule(operation="ec2:DescribeInstances", fault="error", status=403))
        assert found() == ("10.0.3.4:8080", "10.0.6.4:8080")
        aws_server.control.set_faults()
        assert found() == ("10.0.6.4:8080",)
        client.delete_tags(Resources=[second], Tags=tag)
        assert found() == ("10.0.6.4:8080",), "a tag that was mistyped takes nobody's service away"


class TwoVpcs:
    """A tagged instance in the nodes' VPC and another in a staging VPC."""

    def __init__(self, server: AwsServer, world: World, agent: Agent, folder: Path) -> None:
        self._agent, self.log = agent, list[str]()
        site = Site(cluster="garoon", state_dir=folder, runtime_dir=folder)
        self._tools = Tools("lb-web", "db-01", no_command, agent.aws, site=site, log=self.log.append)
        with closing(server.ec2()) as client:
            self.vpc = client.create_vpc(CidrBlock="10.9.0.0/16")["Vpc"]["VpcId"]
            subnet = client.create_subnet(VpcId=self.vpc, CidrBlock="10.9.0.0/24")["Subnet"]["SubnetId"]
            self.staging = client.run_instances(
                ImageId=IMAGE, MinCount=1, MaxCount=1, SubnetId=subnet, PrivateIpAddress="10.9.0.9"
            )["Instances"][0]["InstanceId"]
            tagged = [self.staging, world.nodes[1].instance_id]
            client.create_tags(Resources=tagged, Tags=[{"Key": "pool", "Value": "shop"}])

    def discover(self, *vpcs: str) -> tuple[tuple[str, ...], str]:
        """Return the backends that a newly started agent uses, and its warning."""
        discovery = BackendDiscovery(Pool("shop", replace(BY_TAG.settings, vpcs=vpcs)), self._tools)
        self._agent.run(discovery.refresh())
        members = self._agent.run(discovery.resolved_pool()).settings.members
        return members, " ".join(finding.problem for finding in self._agent.run(discovery.findings()))


@pytest.fixture
def two_vpcs(aws_server: AwsServer, world: World, agent: Agent, folder: Path) -> TwoVpcs:
    return TwoVpcs(aws_server, world, agent, folder)


def test_discovery_excludes_other_vpcs_unless_named(two_vpcs: TwoVpcs, world: World) -> None:
    members, warning = two_vpcs.discover()
    assert members == ("10.0.6.4:8080",)
    assert warning.endswith(f"outside {world.vpc_id}: {two_vpcs.staging} in {two_vpcs.vpc}")
    assert sum(warning in line for line in two_vpcs.log) == 1
    assert two_vpcs.discover(two_vpcs.vpc)[0] == ("10.9.0.9:8080",)
    assert two_vpcs.discover(two_vpcs.vpc, world.vpc_id) == (("10.0.6.4:8080", "10.9.0.9:8080"), "")


def test_discovery_drops_stored_backend_of_other_vpc_unless_none_would_remain(
    two_vpcs: TwoVpcs, aws_server: AwsServer, world: World
) -> None:
    two_vpcs.discover(two_vpcs.vpc, world.vpc_id)
    with closing(aws_server.ec2()) as client:
        client.delete_tags(Resources=[world.nodes[1].instance_id], Tags=[{"Key": "pool"}])
    assert two_vpcs.discover()[0] == ("10.0.6.4:8080",)
    two_vpcs.discover(two_vpcs.vpc)
    members, warning = two_vpcs.discover()
    assert (members, "the previous list, if any, stays in use" in warning) == (("10.9.0.9:8080",), True)


def test_discovery_keeps_list_and_warns_while_node_vpc_is_unknown(
    two_vpcs: TwoVpcs, aws_server: AwsServer, world: World
) -> None:
    two_vpcs.discover(world.vpc_id)
    aws_server.control.metadata_down(world.nodes[0].instance_id, down=True)
    members, warning = two_vpcs.discover()
    assert (members, "the VPC of this node is unknown" in warning) == (("10.0.6.4:8080",), True)


def test_vpcs_requires_members_by() -> None:
    with pytest.raises(BadParameter, match="requires members_by"):
        PoolTable(members=("10.0.3.4:80",), vpcs=("vpc-00000001",))


class Fleet:
    """A fake EC2 with an instance whose address is on loopback, and one in another VPC."""

    async def ec2(self, _operation: str, **_filters: object) -> dict[str, object]:
        """Return the instances' descriptions for any operation."""
        instances = [
            {"InstanceId": f"i-{number}", "PrivateIpAddress": f"127.0.0.{number}", "VpcId": f"vpc-{number}"}
            for number in (1, 2)
        ]
        return {"Reservations": [{"Instances": instances}]}


def test_balancer_forwards_to_discovered_backend(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    at, member = free_address(), members[0]
    table = PoolTable(members_by="tag:pool=shop", port=member.server_port, vpcs=("vpc-1",))
    events = list[tuple[str, str]]()
    own = replace(tools, aws=Fleet())  # type: ignore[arg-type]
    own = replace(own, conditions=make_kit_conditions(lambda event, text: events.append((event, text))))
    kit = HaproxyKit(HaproxyParameters(listen=(at,), pool=Pool("shop", table)), own)

    async def serve() -> None:
        await kit.restore()
        await run_until(kit.attend(), lambda: http_get(at) == "app-01" and bool(events))
        await kit.force_remove()

    asyncio.run(serve())
    assert [kind for kind, text in events if "i-2 in vpc-2" in text] == ["members-excluded"]
