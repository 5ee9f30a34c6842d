"""Tests typical manual edits of a running service's configuration through save, reload and agent restart.

Each edit must either leave the service running or be rejected before any resource is started or stopped.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from agent.daemon import build_reloader
from agent.reconfig.reload import Reloader
from agent.reconfig.startup import begin_with
from agent.runtime.agent import Agent
from tests.support.edits import Edit, added, both, copied, put, without, without_all
from tests.support.inside import make_agent, running, told, write_config
from tests.support.waiting import on_loop, until

SCRIPT = """#!/bin/sh
echo "$KAGE_TAG $KAGE_ACTION" >> {home}/calls
case $KAGE_ACTION in
restore) : > {home}/$KAGE_ID ;;
remove) rm -f {home}/$KAGE_ID ;;
quick-check) test -e {home}/$KAGE_ID ;;
esac
"""
RESOURCE = """
[hierarchy.shop.resource.{tag}]
kit = "generic"
depends_on = {rests_on}
id = "{tag}"
restore = "{home}/script"
remove = "{home}/script"
quick_check = "{home}/script"
"""
SHOP, DB = "hierarchy.shop", "hierarchy.shop.resource.db"
NEW = '[hierarchy.shop.resource.new]\nkit = "generic"\nid = "new"\ndepends_on = ["web"]\n'
REFUSED = {
    "hierarchy renamed": put("hierarchy.shop", "hierarchy.store"),
    "resource renamed": put("resource.db]", "resource.sql]", '["db"]', '["sql"]'),
    "hierarchy and resource renamed": put("shop", "store", "resource.web]", "resource.www]"),
    "start script mistyped": put('restore = "{home}/script"', 'restore = "{home}/scirpt"'),
    "check script mistyped": put('quick_check = "{home}/script"', 'quick_check = "{home}/scirpt"'),
    "check that always fails": put('quick_check = "{home}/script"', 'quick_check = "/bin/false"'),
    "hierarchy copied": copied(SHOP, put("shop", "copy")),
    "copied with other tags": copied(
        SHOP, put("shop", "copy", "resource.", "resource.c-", '"db"]', '"c-db"]')
    ),
    "another id below": put('id = "db"', 'id = "database"'),
    "resource deleted": without(DB),
    "resource deleted, dependency too": both(without(DB), put('["db"]', "[]")),
    "hierarchy deleted": without_all(SHOP),
    "new resource, script mistyped": added(f'{NEW}restore = "/opt/strat"\nremove = "/opt/stop"\n'),
    "own address as a virtual one": added(
        '[hierarchy.shop.resource.vip]\nkit = "ip"\naddress = "127.92.1.1/32"\ndevice = "lo"\n'
    ),
    "bracket forgotten": put('nodes = ["a", "b"]', 'nodes = ["a", "b"'),
    "quote forgotten": put('id = "db"', "id = db"),
    "emptied": lambda _: "",
    "node left out": put('nodes = ["a", "b"]', 'nodes = ["b"]'),
    "node renamed": put('a = "127.92', 'c = "127.92'),
    "silence mistyped": put('"500ms"', '"500"'),
}
TAKEN = {
    "comment, mark and DOS line ends": lambda text: "\ufeff# ours\r\n" + text.replace("\n", "\r\n"),
    "new resource": added(f'{NEW}restore = "/bin/true"\nremove = "/bin/true"\nquick_check = "/bin/true"\n'),
    "other check interval": put('id = "db"', 'id = "db"\ncheck_interval = "1m30s"'),
    "other information": put('id = "db"', 'id = "db"\ninfo = "the shop\'s"'),
    "priorities swapped": put('nodes = ["a", "b"]', 'nodes = ["b", "a"]'),
}


def write(home: Path, edit: Edit = lambda text: text) -> Path:
    """Write the resource script and the service's configuration with `edit` applied, and return its path."""
    script = home / "script"
    script.write_text(SCRIPT.format(home=home))
    script.chmod(0o755)
    path, blocks = write_config(home), "{home}"
    text = path.read_text()
    text = text[: text.index("[hierarchy.app]")] + '[hierarchy.shop]\nnodes = ["a", "b"]\n'
    for tag, rests_on in (("db", "[]"), ("web", '["db"]')):
        text += RESOURCE.format(tag=tag, rests_on=rests_on, home=blocks)
    path.write_text(edit(text).replace(blocks, str(home)))
    return path


async def agent_of(home: Path) -> tuple[Agent, Reloader]:
    """Create an agent and its reloader in the same way as `kage agent`."""
    beginning = await asyncio.to_thread(begin_with, home / "cluster.toml", home / "state", "0.1.0")
    agent = await make_agent(home, beginning.config)
    return agent, build_reloader(agent, beginning)


def moved(home: Path) -> list[str]:
    """Return the script calls other than quick checks since the last call, and clear the call log."""
    calls = home / "calls"
    lines = calls.read_text().splitlines() if calls.exists() else []
    calls.write_text("")
    return [line for line in lines if not line.endswith("quick-check")]


async def live_through(home: Path, edit: Edit) -> tuple[bool, list[str]]:
    """Save an edit, reload it, and restart the agent.

    Return whether the edited file was accepted, and the restore and remove calls that the edit caused.
    """
    await asyncio.to_thread(write, home)
    agent, reloader = await agent_of(home)
    async with running(agent):
        await reloader.begin()
        await until(lambda: told(agent, "in-service"))
        assert moved(home) == ["db restore", "web restore"]
        port = agent.config.paths[0].port
        path = write(home, edit)
        path.write_text(path.read_text().replace("port = ", f"port = {port} #"))
        await reloader.changed()
        await reloader.reload()
    agent, reloader = await agent_of(home)
    async with running(agent):
        await reloader.begin()
        await until(lambda: told(agent, "adopted"))
    return reloader.refused is None, moved(home)


@pytest.mark.parametrize("edit", REFUSED.values(), ids=REFUSED)
@on_loop
async def test_invalid_edit_is_rejected_without_resource_actions(tmp_path: Path, edit: Edit) -> None:
    assert await live_through(tmp_path, edit) == (False, [])


@pytest.mark.parametrize("edit", TAKEN.values(), ids=TAKEN)
@on_loop
async def test_non_disruptive_edit_is_activated_without_resource_actions(tmp_path: Path, edit: Edit) -> None:
    assert await live_through(tmp_path, edit) == (True, [])


@on_loop
async def test_deleting_resource_that_never_started_runs_no_action(tmp_path: Path) -> None:
    await asyncio.to_thread(write, tmp_path)
    agent, reloader = await agent_of(tmp_path)
    async with running(agent):
        await reloader.begin()
        await until(lambda: told(agent, "in-service"))
        path = tmp_path / "cluster.toml"
        good = path.read_text()
        path.write_text(
            f'{good}{NEW}restore = "/bin/false"\nremove = "/bin/true"\nquick_check = "/bin/false"\n'
        )
        await reloader.changed()
        assert reloader.refused is None
        await until(lambda: told(agent, "resource-failed"))
        moved(tmp_path)
        path.write_text(good)
        await reloader.changed()
        assert reloader.refused is None
        assert agent.config.text == good
        assert moved(tmp_path) == []
        assert not (tmp_path / "fenced").exists()
