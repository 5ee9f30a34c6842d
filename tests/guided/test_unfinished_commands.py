"""Tests that the journal of an interrupted `protect` or `unprotect` is a condition until it is resumed."""

import json
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest

from agent.api.reports.operation_record import move_journal_path
from agent.guided.hosts.removal import move_record_path
from agent.guided.unfinished_commands import UnfinishedCommands
from agent.moves.operations.operation_lock import Holder, hold_lock
from agent.protect.data.move import Move
from agent.protect.inspection.engines import ENGINES, Server
from tests.released.checkout import recorded
from tests.support.in_process_agent import ME, NAME
from tests.support.in_process_pair import running_node, text
from tests.support.services import make_conditions
from tests.support.waiting import on_loop

__all__ = ["text"]

COMMAND = "kage protect app --data '/srv/my files'"


def unfinished(node):
    return [view for view in node.agent.context.local_conditions() if view.kind == "command-unfinished"]


def write(path: Path, content: str) -> Path:
    path.parent.mkdir(exist_ok=True)
    path.write_text(content)
    return path


@on_loop
async def test_journal_of_protect_makes_the_service_unknown_only_while_no_command_runs(
    tmp_path, text
) -> None:
    journal = json.loads(recorded("05dac57c", "formats.json")["protect journal"]["sample"])
    async with running_node(tmp_path, ME, text) as node:
        watcher = UnfinishedCommands(node.agent.context, node.agent.operations.records)
        write(move_journal_path(node.agent.state_dir, NAME), json.dumps(journal | {"command": COMMAND}))
        await watcher.check()
        assert unfinished(node) == [], "systemd may be about to repeat the command"
        await watcher.check()
        (view,) = unfinished(node)
        assert (view.service, view.state) == (NAME, "unknown")
        assert view.text.endswith(f"run on a: sudo {COMMAND}")
        with hold_lock(node.agent.operations.records._runtime_dir, [NAME], Holder()):
            await watcher.check()
            await watcher.check()
            assert unfinished(node) == []


@pytest.mark.parametrize("adds_units", [True, False])
@on_loop
async def test_committed_journal_is_reported_only_if_it_adds_directories(tmp_path, text, adds_units) -> None:
    journal = json.loads(recorded("05dac57c", "formats.json")["protect journal"]["sample"])
    async with running_node(tmp_path, ME, text) as node:
        application, tag = journal["application"], next(iter(node.agent.context.config.resources))
        application["directories"][0]["tag"] = tag
        application["units"] = [application["units"][0] | {"tag": tag}] if adds_units else []
        write(move_journal_path(node.agent.state_dir, NAME), json.dumps(journal))
        watcher = UnfinishedCommands(node.agent.context, node.agent.operations.records)
        await watcher.check()
        await watcher.check()
        assert bool(unfinished(node)) != adds_units


RECEIPT = '[unprotected.removed]\nid = "second"\nnode = "a"\nstandbys = []\nunits = []\nhas_data = false\n'


@pytest.mark.parametrize(
    ("name", "attempt", "held", "term", "is_reported"),
    [
        ("removed", "second", False, 1, True),
        ("removed", "first", False, 1, False),  # Another attempt has succeeded since.
        ("deleted-by-hand", "first", False, 1, False),
        (NAME, "first", True, 1, True),
        (NAME, "first", False, 1, False),  # The attempt was rolled back.
        (NAME, "first", True, 2, False),  # An operator has stopped the hierarchy since.
    ],
)
@on_loop
async def test_handover_of_unprotect_counts_only_if_its_attempt_is_unfinished(
    tmp_path, text, monkeypatch, name, attempt, held, term, is_reported
) -> None:
    async with running_node(tmp_path / "a", ME, text + RECEIPT) as node:
        context = node.agent.context
        monkeypatch.setattr(context.cluster, "register", {NAME: Mock(held=held, term=term)}.get)
        watcher, handover = (
            UnfinishedCommands(context, node.agent.operations.records),
            {"receipt": {"id": attempt}, "term": 1},
        )
        path = write(node.agent.state_dir / "unprotect" / f"{name}.json", json.dumps(handover))
        await watcher.check()
        await watcher.check()
        commands = [view.text.rpartition(": ")[2] for view in unfinished(node)]
        assert commands == [f"sudo kage unprotect {name}"] * is_reported
        path.unlink()
        await watcher.check()
        assert unfinished(node) == []


@on_loop
async def test_mount_point_of_a_dead_unprotect_is_created_again(tmp_path, text) -> None:
    point = tmp_path / "data"
    handover = {"receipt": {"id": "1"}, "directories": [{"target": str(point)}]}
    async with running_node(tmp_path / "a", ME, text) as node:
        watcher = UnfinishedCommands(node.agent.context, node.agent.operations.records)
        write(node.agent.state_dir / "unprotect" / f"{NAME}.json", json.dumps(handover))
        await watcher.check()
        assert point.is_dir()


@on_loop
async def test_damaged_journal_is_reported_too(tmp_path, text) -> None:
    async with running_node(tmp_path, ME, text) as node:
        watcher = UnfinishedCommands(node.agent.context, node.agent.operations.records)
        write(move_journal_path(node.agent.state_dir, NAME), "")
        await watcher.check()
        await watcher.check()
        assert [view.subject for view in unfinished(node)] == [NAME]


@pytest.mark.parametrize("kit", ENGINES)
@on_loop
async def test_standalone_database_is_reported_from_its_retirement_until_it_is_a_resource(tmp_path, kit):
    async def commands(*kits):
        spec = SimpleNamespace(name=NAME, resources=[Mock(tag=name) for name in kits])
        context.config = Mock(
            cluster=Mock(hierarchies=[spec]), resources={name: Mock(kit=name) for name in kits}
        )
        await watcher.check()
        await watcher.check()
        return [condition.text["command"] for condition in context.conditions.active()]

    context = SimpleNamespace(me=ME, state_dir=tmp_path, conditions=make_conditions(), operations=None)
    server = Server(
        kit=kit, unit="db.service", data=str(tmp_path), config=None, port=1, listens_everywhere=True
    )
    watcher, record = (
        UnfinishedCommands(context, Mock(is_locked=lambda _name: False, find_own=lambda _name: None)),
        move_record_path(tmp_path, NAME),
    )
    write(record, msgspec.json.encode(server).decode())
    assert await commands("mirror", "filesystem") == [], "the original still starts"
    write(Move(server=server, target=tmp_path, record=record).retired, "")
    assert await commands("mirror", "filesystem") == ["kage protect db.service …"]
    assert await commands("mirror", "filesystem", kit) == []
