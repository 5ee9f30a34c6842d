"""Tests typical manual edits of a running service's configuration through save, reload and agent restart.

Each edit must either leave the service running or be rejected before any resource is started or stopped.
"""

import asyncio
from pathlib import Path

import pytest

from agent.daemon.agent import Agent
from agent.daemon.main import build_reloader
from agent.reconfig.reload import Reloader
from agent.reconfig.startup import select_startup_config
from tests.support.edits import (
    Edit,
    append_text,
    chain_edits,
    copy_table,
    delete_table,
    delete_table_tree,
    replace_text,
)
from tests.support.in_process_agent import make_agent, notices_of_kind, running, write_config
from tests.support.waiting import on_loop, until

pytestmark = pytest.mark.slow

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
INVALID_EDITS = {
    "hierarchy renamed": replace_text("hierarchy.shop", "hierarchy.store"),
    "resource renamed": replace_text("resource.db]", "resource.sql]", '["db"]', '["sql"]'),
    "hierarchy and resource renamed": replace_text("shop", "store", "resource.web]", "resource.www]"),
    "start script mistyped": replace_text('restore = "{home}/script"', 'restore = "{home}/scirpt"'),
    "check script mistyped": replace_text('quick_check = "{home}/script"', 'quick_check = "{home}/scirpt"'),
    "check that always fails": replace_text('quick_check = "{home}/script"', 'quick_check = "/bin/false"'),
    "hierarchy copied": copy_table(SHOP, replace_text("shop", "copy")),
    "copied with other tags": copy_table(
        SHOP, replace_text("shop", "copy", "resource.", "resource.c-", '"db"]', '"c-db"]')
    ),
    "another id below": replace_text('id = "db"', 'id = "database"'),
    "resource deleted": delete_table(DB),
    "resource deleted, dependency too": chain_edits(delete_table(DB), replace_text('["db"]', "[]")),
    "hierarchy deleted": delete_table_tree(SHOP),
    "new resource, script mistyped": append_text(f'{NEW}restore = "/opt/strat"\nremove = "/opt/stop"\n'),
    "own address as a virtual one": append_text(
        '[hierarchy.shop.resource.vip]\nkit = "ip"\naddress = "127.92.1.1/32"\ndevice = "lo"\n'
    ),
    "bracket forgotten": replace_text('nodes = ["a", "b"]', 'nodes = ["a", "b"'),
    "quote forgotten": replace_text('id = "db"', "id = db"),
    "emptied": lambda _: "",
    "node left out": replace_text('nodes = ["a", "b"]', 'nodes = ["b"]'),
    "node renamed": replace_text('a = "127.92', 'c = "127.92'),
    "silence mistyped": replace_text('"500ms"', '"500"'),
}
VALID_EDITS = {
    "comment, mark and DOS line ends": lambda text: "\ufeff# ours\r\n" + text.replace("\n", "\r\n"),
    "new resource": append_text(
        f'{NEW}restore = "/bin/true"\nremove = "/bin/true"\nquick_check = "/bin/true"\n'
    ),
    "other check interval": replace_text('id = "db"', 'id = "db"\ncheck_interval = "1m30s"'),
    "other information": replace_text('id = "db"', 'id = "db"\ninfo = "the shop\'s"'),
    "priorities swapped": replace_text('nodes = ["a", "b"]', 'nodes = ["b", "a"]'),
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


async def create_agent(home: Path) -> tuple[Agent, Reloader]:
    """Create an agent and its reloader in the same way as `kage agent`."""
    beginning = await asyncio.to_thread(select_startup_config, home / "cluster.toml", home / "state", "0.1.0")
    agent = await make_agent(home, beginning.config)
    return agent, build_reloader(agent, beginning)


def take_script_calls(home: Path) -> list[str]:
    """Return the script calls other than quick checks since the last call, and clear the call log."""
    calls = home / "calls"
    lines = calls.read_text().splitlines() if calls.exists() else []
    calls.write_text("")
    return [line for line in lines if not line.endswith("quick-check")]


async def edit_reload_and_restart(home: Path, edit: Edit) -> tuple[bool, list[str]]:
    """Save an edit, reload it, and restart the agent.

    Return whether the edited file was accepted, and the restore and remove calls that the edit caused.
    """
    await asyncio.to_thread(write, home)
    agent, reloader = await create_agent(home)
    async with running(agent):
        await reloader.start()
        await until(lambda: notices_of_kind(agent, "in-service"))
        assert take_script_calls(home) == ["db restore", "web restore"]
        port = agent.config.paths[0].port
        path = write(home, edit)
        path.write_text(path.read_text().replace("port = ", f"port = {port} #"))
        await reloader.handle_file_change()
        await reloader.reload()
    agent, reloader = await create_agent(home)
    async with running(agent):
        await reloader.start()
        await until(lambda: notices_of_kind(agent, "adopted"))
    return reloader.rejection is None, take_script_calls(home)


@pytest.mark.parametrize("edit", INVALID_EDITS.values(), ids=INVALID_EDITS)
@on_loop
async def test_invalid_edit_is_rejected_without_resource_actions(tmp_path: Path, edit: Edit) -> None:
    assert await edit_reload_and_restart(tmp_path, edit) == (False, [])


@pytest.mark.parametrize("edit", VALID_EDITS.values(), ids=VALID_EDITS)
@on_loop
async def test_non_disruptive_edit_is_activated_without_resource_actions(tmp_path: Path, edit: Edit) -> None:
    assert await edit_reload_and_restart(tmp_path, edit) == (True, [])


@on_loop
async def test_deleting_resource_that_never_started_runs_no_action(tmp_path: Path) -> None:
    await asyncio.to_thread(write, tmp_path)
    agent, reloader = await create_agent(tmp_path)
    async with running(agent):
        await reloader.start()
        await until(lambda: notices_of_kind(agent, "in-service"))
        path = tmp_path / "cluster.toml"
        good = path.read_text()
        path.write_text(
            f'{good}{NEW}restore = "/bin/false"\nremove = "/bin/true"\nquick_check = "/bin/false"\n'
        )
        await reloader.handle_file_change()
        assert reloader.rejection is None
        await until(lambda: notices_of_kind(agent, "resource-failed"))
        take_script_calls(tmp_path)
        path.write_text(good)
        await reloader.handle_file_change()
        assert reloader.rejection is None
        assert agent.config.text == good
        assert take_script_calls(tmp_path) == []
        assert not (tmp_path / "fenced").exists()
