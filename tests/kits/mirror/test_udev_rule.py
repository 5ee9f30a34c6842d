"""Tests for the installation of a mirror's udev rule. tests/lab/test_mirror_udev.py gives it to udev."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock
from uuid import UUID

import pytest

from recovery_kits.mirror import udev_rule
from recovery_kits.mirror.udev_rule import install_rule, remove_rule, rule_path
from tests.kits.mirror.kit_harness import RUNNING, World

MIRROR, OTHER = UUID(int=1), UUID(int=2)


@pytest.fixture
def tools():
    log = []
    return SimpleNamespace(run=AsyncMock(), log=log.append, lines=log)


@pytest.fixture
def running_udev():
    udev_rule.RUNTIME.mkdir()
    (udev_rule.RUNTIME / "control").touch()


def test_rule_is_written_for_a_udev_that_starts_later(tools):
    asyncio.run(install_rule(MIRROR, tools))
    assert f'ENV{{ID_FS_UUID}}=="{MIRROR}"' in rule_path(MIRROR).read_text()
    assert (tools.run.await_count, tools.lines) == (0, [])


@pytest.mark.usefixtures("running_udev")
def test_running_udev_is_reloaded_only_if_the_rule_has_changed(tools):
    for _ in range(2):
        asyncio.run(install_rule(MIRROR, tools))
    assert tools.run.await_count == 1
    rule_path(MIRROR).write_text("damaged")
    asyncio.run(install_rule(MIRROR, tools))
    assert tools.run.await_count == 2


@pytest.mark.usefixtures("running_udev")
def test_failed_reload_is_only_logged(tools):
    tools.run.side_effect = FileNotFoundError("udevadm")
    asyncio.run(install_rule(MIRROR, tools))
    assert ["cannot activate" in line for line in tools.lines] == [True]


def test_removal_is_idempotent_and_keeps_the_rule_of_another_mirror(tools):
    for mirror in (MIRROR, OTHER):
        asyncio.run(install_rule(mirror, tools))
    for _ in range(2):
        remove_rule(MIRROR)
    assert list(rule_path(MIRROR).parent.iterdir()) == [rule_path(OTHER)]


@pytest.mark.parametrize("array", [None, RUNNING], ids=["stopped", "running"])
def test_withdrawn_mirror_keeps_its_rule_only_while_its_array_runs(monkeypatch, tmp_path, tools, array):
    world = World(monkeypatch, tmp_path)
    world.running, uuid = array, world.kit._spec.uuid
    monkeypatch.setattr(world.kit._target, "withdraw", AsyncMock())
    asyncio.run(install_rule(uuid, tools))
    asyncio.run(world.kit.withdraw())
    assert rule_path(uuid).exists() is (array is not None)
