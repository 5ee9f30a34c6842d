"""Tests that a fencing secret that other users can read is rejected, but never stops a running service."""

import asyncio
import os
from pathlib import Path

import pytest

from agent.config.errors import ConfigError
from agent.core.ids import HierarchyId
from agent.core.messages import Register
from agent.daemon.main import build_reloader
from agent.reconfig.active import save_config
from agent.reconfig.startup import select_startup_config
from tests.reconfig.saved_registers import VERSION, save_registers
from tests.support.capabilities import ROOT, require
from tests.support.in_process_agent import (
    PEER,
    make_agent,
    notices_of_kind,
    read_config,
    running,
    write_config,
)
from tests.support.waiting import on_loop, until

FENCING = """
[fencing.level.switch]
priority = 1
kind = "agent"
agent = "fence_switch"
secrets = ["password={secret}"]
node.a.options = ["plug=1"]
node.b.options = ["plug=2"]
"""


@pytest.fixture
def secret(tmp_path: Path) -> Path:
    """Provide a world-readable secret file."""
    path = tmp_path / "password"
    path.write_text("hunter2\n")
    path.chmod(0o644)
    return path


def with_fencing(home: Path, secret: Path, port: int | None = None) -> Path:
    return write_config(home, more=FENCING.format(secret=secret), port=port)


@on_loop
async def test_reload_rejects_world_readable_secret(tmp_path: Path, secret: Path) -> None:
    agent = await make_agent(tmp_path)
    reloader, port = build_reloader(agent), agent.config.paths[0].port
    async with running(agent):
        with_fencing(tmp_path, secret, port)
        for answer in (await reloader.reload(), await reloader.preview()):
            assert not answer.accepted
            assert f"chmod 0400 {secret}" in answer.text
        secret.chmod(0o400)  # noqa: ASYNC240 (a test's own file)
        assert "chmod" not in (await reloader.reload()).text


def test_new_node_does_not_start_with_world_readable_secret(tmp_path: Path, secret: Path) -> None:
    path = with_fencing(tmp_path, secret)
    with pytest.raises(ConfigError, match=f"chmod 0400 {secret}"):
        select_startup_config(path, tmp_path / "state", VERSION)


def test_new_node_does_not_start_with_secret_of_another_user(tmp_path: Path, secret: Path) -> None:
    require(ROOT)
    secret.chmod(0o400)
    os.chown(secret, 65_534, -1)
    with pytest.raises(ConfigError, match=f"chown root {secret}"):
        select_startup_config(with_fencing(tmp_path, secret), tmp_path / "state", VERSION)


def test_restart_activates_fencing_only_once_secret_is_private(tmp_path: Path, secret: Path) -> None:
    before = read_config(write_config(tmp_path))
    (tmp_path / "state").mkdir()
    save_config(tmp_path / "state", before, 1.0)
    path = with_fencing(tmp_path, secret, before.paths[0].port)
    beginning = select_startup_config(path, tmp_path / "state", VERSION)
    assert beginning.config.digest == before.digest
    assert f"chmod 0400 {secret}" in beginning.rejection_reason
    secret.chmod(0o400)
    assert select_startup_config(path, tmp_path / "state", VERSION).config.fencing_levels


@on_loop
async def test_node_already_using_exposed_secret_starts_with_alarm(tmp_path: Path, secret: Path) -> None:
    path = with_fencing(tmp_path, secret)
    register = Register(hierarchy=HierarchyId("app"), term=1, owner=PEER)
    await asyncio.to_thread(save_registers, tmp_path / "state", register)
    beginning = await asyncio.to_thread(select_startup_config, path, tmp_path / "state", VERSION)
    assert beginning.config.fencing_levels
    assert not beginning.rejection_reason
    agent = await make_agent(tmp_path, beginning.config)
    reloader = build_reloader(agent, beginning)
    async with running(agent):
        await reloader.start()
        await until(lambda: notices_of_kind(agent, "unguarded"))
        assert str(secret) in notices_of_kind(agent, "unguarded")[0].notice.text
        assert (await reloader.reload()).accepted
