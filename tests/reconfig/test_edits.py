"""Edits as people make them to the file of a running service: saved, reloaded, and met by a restarting agent.

The service answers throughout, or the error comes before anything is touched.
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
    """The service's file, edited."""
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
    """An agent as `kage agent` makes it."""
    beginning = await asyncio.to_thread(begin_with, home / "cluster.toml", home / "state", "0.1.0")
    agent = await make_agent(home, beginning.config)
    return agent, build_reloader(agent, beginning)


def moved(home: Path) -> list[str]:
    """What was started or stopped since the last look."""
    calls = home / "calls"
    lines = calls.read_text().splitlines() if calls.exists() else []
    calls.write_text("")
    return [line for line in lines if not line.endswith("quick-check")]


async def live_through(home: Path, edit: Edit) -> tuple[bool, list[str]]:
    """Save it, reload it, restart the agent: is it in force at last, and what was started or stopped?"""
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
async def test_a_mistake_is_refused_and_touches_nothing(tmp_path: Path, edit: Edit) -> None:
    assert await live_through(tmp_path, edit) == (False, [])


@pytest.mark.parametrize("edit", TAKEN.values(), ids=TAKEN)
@on_loop
async def test_what_concerns_nothing_in_service_touches_nothing(tmp_path: Path, edit: Edit) -> None:
    assert await live_through(tmp_path, edit) == (True, [])


@on_loop
async def test_a_resource_that_never_started_is_taken_back_without_a_touch(tmp_path: Path) -> None:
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
