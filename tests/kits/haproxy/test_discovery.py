"""Tests of discovering backends by EC2 tag."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from recovery_kits.contract import Site, Tools
from recovery_kits.haproxy import HaproxyKit, HaproxyParameters
from recovery_kits.haproxy.discovery import BackendDiscovery
from tests.aws_server import AwsServer, World
from tests.aws_server.faults import Rule
from tests.kits.aws_harness import Agent, no_command
from tests.kits.haproxy.clients import free_address, http_get, run_until
from tests.kits.haproxy.conftest import FakeBackend

BY_TAG = Pool("shop", PoolTable(members_by="tag:pool=shop", port=8080))


@pytest.fixture
def folder() -> Iterator[Path]:
    """Yield a temporary state directory for one node."""
    with tempfile.TemporaryDirectory() as made:
        yield Path(made)


@pytest.mark.usefixtures("at_once")
def test_discovery_follows_tag_but_keeps_backends_on_error_or_empty_result(
    aws_server: AwsServer, agents: Callable[[int], Agent], world: World, folder: Path
) -> None:
    agent = agents(2_000)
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


class Fleet:
    """A fake EC2 with one instance, whose address is on loopback."""

    async def ec2(self, _operation: str, **_filters: object) -> dict[str, object]:
        """Return the instance's description for any operation."""
        return {"Reservations": [{"Instances": [{"InstanceId": "i-1", "PrivateIpAddress": "127.0.0.1"}]}]}


def test_balancer_forwards_to_discovered_backend(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    at, member = free_address(), members[0]
    table = PoolTable(members_by="tag:pool=shop", port=member.server_port)
    own = replace(tools, aws=Fleet())  # type: ignore[arg-type]
    kit = HaproxyKit(HaproxyParameters(listen=(at,), pool=Pool("shop", table)), own)

    async def serve() -> None:
        await kit.restore()
        await run_until(kit.attend(), lambda: http_get(at) == "app-01")
        await kit.force_remove()

    asyncio.run(serve())
