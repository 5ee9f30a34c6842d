"""Fixtures for the `ebs` and `eni` kits."""

from pathlib import Path

import pytest

from recovery_kits.attachment import kit, move
from recovery_kits.aws import retry
from tests.aws_server import AwsServer, World
from tests.kits.attachment.fake_interface import FakeInterface
from tests.kits.attachment.fake_volume import FakeVolume
from tests.kits.attachment.harness import FakeAttachable, Zone, make_zone
from tests.kits.aws_harness import Agent


@pytest.fixture(params=[FakeVolume, FakeInterface], ids=["ebs", "eni"])
def thing(request: pytest.FixtureRequest, zone: Zone, tmp_path: Path) -> FakeAttachable:
    """Return an unattached volume or network interface, so that the test runs once for each kit."""
    return request.param(zone, tmp_path)  # type: ignore[no-any-return]


@pytest.fixture
def disk(zone: Zone, tmp_path: Path) -> FakeVolume:
    """Return an unattached volume in the nodes' zone. Each node has its device in a separate fake /dev."""
    return FakeVolume(zone, tmp_path)


@pytest.fixture
def card(zone: Zone, tmp_path: Path) -> FakeInterface:
    """Return an unattached interface in the nodes' zone. Each node has it as eth2 in a separate fake /sys."""
    return FakeInterface(zone, tmp_path)


@pytest.fixture
def zone(
    aws_server: AwsServer,
    world: World,
    agent: Agent,
    monkeypatch: pytest.MonkeyPatch,
) -> Zone:
    """Return a zone with two nodes and one unrelated instance, and shorten the kits' polling delays."""
    monkeypatch.setattr(move, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(move, "DEVICE_GRACE_S", 0.1)
    monkeypatch.setattr(retry, "BACKOFF_S", 0.01)
    monkeypatch.setattr(kit, "find_program", lambda name: f"/usr/bin/{name}")  # The kits run only fakes.
    return make_zone(aws_server, world, agent)
