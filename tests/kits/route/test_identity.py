"""Tests of how the `route` kit determines the local node's ENI."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import pytest

from agent.core.enums import Health
from recovery_kits.contract import KitError, Unanswered
from tests.aws_server import AwsServer, MetadataServer, Profile, World
from tests.kits.aws_harness import Agent
from tests.kits.route.harness import Node, targets

pytestmark = pytest.mark.slow


@pytest.fixture
def agent(imds: MetadataServer) -> Iterator[Agent]:
    """Yield a new agent, because a shared one would have cached the instance identity."""
    with closing(Agent()) as agent:
        yield agent


@pytest.fixture
def imds(world: World, monkeypatch: pytest.MonkeyPatch, aws_server: AwsServer) -> MetadataServer:
    """Return a fake IMDS for db-02, in which the node's first ENI has the MAC address of the loopback
    device.
    """
    node = world.node("db-02")
    profile = Profile(
        instance_id=node.instance_id,
        availability_zone=node.availability_zone,
        region=world.region,
        interfaces={"00:00:00:00:00:00": node.interfaces[0].id},
    )
    server = aws_server.add_metadata(profile)
    monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", server.url)
    return server


def test_interface_is_resolved_from_device(
    db_02: Node, imds: MetadataServer, aws_server: AwsServer, world: World
) -> None:
    db_02.restore(interface=None, device="lo")
    assert targets(aws_server, world) == [db_02.interface] * 2
    assert db_02.check(interface=None, device="lo").health is Health.OK


def test_missing_device_fails_restore_and_check(db_02: Node, imds: MetadataServer) -> None:
    with pytest.raises(KitError, match="device eth77 does not exist") as caught:
        db_02.restore(interface=None, device="eth77")
    assert not isinstance(caught.value, Unanswered)
    assert db_02.check(interface=None, device="eth77").health is Health.FAILED


def test_metadata_outage_is_inconclusive_and_makes_no_calls(
    db_02: Node, imds: MetadataServer, aws_server: AwsServer
) -> None:
    imds.down = True
    for _ in range(2):
        with pytest.raises(Unanswered, match="IMDSv2"):
            db_02.restore(interface=None, device="lo")
        assert db_02.check(interface=None, device="lo").health is Health.UNKNOWN
    assert aws_server.control.journal() == []


def test_interface_attached_after_agent_start_is_found(
    db_02: Node, imds: MetadataServer, aws_server: AwsServer, world: World
) -> None:
    attached, imds.profile = (
        imds.profile,
        replace(imds.profile, interfaces={"02:00:00:00:00:99": "eni-other"}),
    )
    assert db_02.check(interface=None, device="lo").health is Health.FAILED  # This caches the old identity.
    imds.profile = attached
    db_02.restore(interface=None, device="lo")
    assert targets(aws_server, world) == [db_02.interface] * 2


def test_disabled_metadata_leaves_existing_route_unknown_and_names_the_remedy(
    db_02: Node, imds: MetadataServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    db_02.restore()  # An explicit ENI needs no metadata.
    assert db_02.check(interface=None, device="lo").health is Health.UNKNOWN
    with pytest.raises(Unanswered, match="unset AWS_EC2_METADATA_DISABLED"):
        db_02.restore(interface=None, device="lo")
