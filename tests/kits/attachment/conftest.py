"""Fixtures for the `ebs` and `eni` kits."""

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
    """Return an unattached volume or network interface, so that the test runs once for each kit."""
    return request.param(zone, tmp_path)  # type: ignore[no-any-return]


@pytest.fixture
def disk(zone: Zone, tmp_path: Path) -> Disk:
    """Return an unattached volume in the nodes' zone. Each node has its device in a separate fake /dev."""
    return Disk(zone, tmp_path)


@pytest.fixture
def card(zone: Zone, tmp_path: Path) -> Card:
    """Return an unattached interface in the nodes' zone. Each node has it as eth2 in a separate fake /sys."""
    return Card(zone, tmp_path)


@pytest.fixture
def zone(
    aws_server: AwsServer,
    world: World,
    agent: Agent,
    monkeypatch: pytest.MonkeyPatch,
) -> Zone:
    """Return a zone with two nodes and one unrelated instance, and shorten the kits' polling delays."""
    monkeypatch.setattr(move, "PAUSE_S", 0.01)
    monkeypatch.setattr(move, "DEVICE_GRACE_S", 0.1)
    monkeypatch.setattr(retry, "BACKOFF_S", 0.01)
    return make_zone(aws_server, world, agent)
