"""Scenes of the kits ebs and eni."""

from __future__ import annotations

from pathlib import Path

import pytest

from recovery_kits.attachment import move
from recovery_kits.aws import retry
from tests.aws_server import AwsServer, World
from tests.kits.acting import Agent
from tests.kits.attachment.card import Card
from tests.kits.attachment.disk import Disk
from tests.kits.attachment.harness import Thing, Zone, make_zone


@pytest.fixture(params=[Disk, Card], ids=["ebs", "eni"])
def thing(request: pytest.FixtureRequest, zone: Zone, tmp_path: Path) -> Thing:
    """Each kit's in turn, free in the nodes' zone: what is said of one holds for both."""
    return request.param(zone, tmp_path)  # type: ignore[no-any-return]


@pytest.fixture
def disk(zone: Zone, tmp_path: Path) -> Disk:
    """A free volume in the nodes' zone; each node sees its device in a /dev of its own."""
    return Disk(zone, tmp_path)


@pytest.fixture
def card(zone: Zone, tmp_path: Path) -> Card:
    """A free interface in the nodes' zone; each node sees its device, eth2, in a /sys of its own."""
    return Card(zone, tmp_path)


@pytest.fixture
def zone(
    aws_server: AwsServer,
    world: World,
    agent: Agent,
    monkeypatch: pytest.MonkeyPatch,
) -> Zone:
    """Two nodes and a stranger in one zone; moves don't pause for long."""
    monkeypatch.setattr(move, "PAUSE_S", 0.01)
    monkeypatch.setattr(move, "DEVICE_GRACE_S", 0.1)
    monkeypatch.setattr(retry, "BACKOFF_S", 0.01)
    return make_zone(aws_server, world, agent)
