"""Tests the search for obstacles on the owner, with two in-process agents."""

import asyncio
import logging
from pathlib import Path

import pytest

from agent.api.reports import DrillWanted
from agent.cli.show.withheld_output import withhold_output
from agent.core.ids import NodeId
from agent.core.messages import BringInService
from agent.moves import move_targets, stop_obstacles
from agent.moves.move_checks import MoveCause
from agent.moves.planned_moves import PlannedMove, PlannedMoves
from agent.plan.incidents import NodeLost
from recovery_kits.contract import Finding
from recovery_kits.generic import GenericKit
from tests.moves.test_move_targets import move_to_b, runs
from tests.support.in_process_agent import ME, NAME, PEER, notices_of_kind, write_config
from tests.support.in_process_pair import DEAD_AFTER, WEB, running_pair, until_b_stands_by
from tests.support.waiting import on_loop, until

pytestmark = pytest.mark.slow

NODES = 'nodes = ["a", "b"]\n'
SWITCHBACK = f'{NODES}switchback = "automatic"\nswitchback_after = "100ms"\n'


async def check_move(moves: PlannedMoves, target: NodeId) -> str:
    """Return the reason against a switchover to `target` that its plan reports, or ""."""
    move = PlannedMove(hierarchy=NAME, target=target)
    return (await moves.check(MoveCause.SWITCHOVER_PLAN, move)).reason


@pytest.fixture
def text(tmp_path: Path) -> str:
    """Return a configuration in which the remove script of `web` is missing."""
    web = WEB.replace('remove = "/bin/true"', f'remove = "{tmp_path}/stop"')
    return write_config(tmp_path, dead_after=DEAD_AFTER, more=web).read_text()


@on_loop
async def test_missing_remove_script_prevents_planned_moves_only(tmp_path: Path, text: str) -> None:
    async with running_pair(tmp_path, text) as (a, b):
        await until_b_stands_by(a)
        for node in (a, b):
            assert f"web: {tmp_path}/stop is missing" in await check_move(node.agent.moves, PEER)
            assert await check_move(node.agent.moves, ME) == ""
            assert await node.services.planner.find_obstacles(NodeLost(ME)) == []
        for event, name in (("in-service", NAME), ("leave", ME), ("resource-failed", "db")):
            assert (
                "stop is missing"
                in (await b.services.drills.start(DrillWanted(event=event, name=name), "")).text
            )
        (tmp_path / "stop").symlink_to("/bin/true")
        assert await check_move(b.agent.moves, PEER) == ""


@on_loop
async def test_working_force_remove_script_leaves_no_obstacle(tmp_path: Path, text: str) -> None:
    async with running_pair(tmp_path, f'{text}force_remove = "/bin/true"\n') as (a, b):
        await until_b_stands_by(a)
        assert await check_move(b.agent.moves, PEER) == ""
        await move_to_b(a, b)


@on_loop
async def test_hung_search_prevents_nothing(
    tmp_path: Path, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(GenericKit, "stop_obstacles", lambda *_: asyncio.Event().wait())
    monkeypatch.setattr(stop_obstacles, "SEARCH_TIMEOUT_S", 0.05)
    async with running_pair(tmp_path, text) as (a, b):
        await until_b_stands_by(a)
        assert "timed out" in (await b.agent.moves.search_owner([NAME]))[0].problem
        assert await check_move(b.agent.moves, PEER) == ""


@pytest.mark.parametrize("is_raised", [False, True])
@on_loop
async def test_words_of_own_kit_are_only_logged_as_output_unless_it_separates_them(
    tmp_path: Path,
    text: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    is_raised: bool,
) -> None:
    async def search(*_: object) -> list[Finding]:
        if is_raised:
            raise RuntimeError("password hunter2")
        return [Finding("password hunter2", "remove hunter2")]

    monkeypatch.setattr(GenericKit, "stop_obstacles", search)
    monkeypatch.setattr(GenericKit, "__module__", "own_kit")
    monkeypatch.setattr(GenericKit, "separates_output", False)
    caplog.set_level(logging.INFO, stop_obstacles.__name__)
    async with running_pair(tmp_path, text) as (a, b):
        await until_b_stands_by(a)
        found = await b.agent.moves.search_owner([NAME])
        assert {obstacle.certain for obstacle in found} == {not is_raised}
        assert "hunter2" not in repr(found)
        assert f"`kage logs` on {ME}" in found[0].remedy
        logged = [line for line in caplog.messages if "hunter2" in line]
        assert logged
        assert "hunter2" not in withhold_output("log.txt", "\n".join(logged))
        monkeypatch.setattr(GenericKit, "separates_output", True)
        assert "hunter2" in (await b.agent.moves.search_owner([NAME]))[0].problem


@on_loop
async def test_switchback_waits_until_obstacle_is_gone(
    tmp_path: Path, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(move_targets, "POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(move_targets, "RETRY_INTERVAL_S", 0.1)
    async with running_pair(tmp_path, text.replace(NODES, SWITCHBACK) + 'node.a.remove = "/bin/true"\n') as (
        a,
        b,
    ):
        await until_b_stands_by(a)
        assert (await a.agent.command(BringInService(hierarchy=NAME, node=PEER))).accepted
        await until(lambda: notices_of_kind(b.agent, "standby-not-ready"))
        assert "stop is missing" in notices_of_kind(b.agent, "standby-not-ready")[0].notice.text
        assert runs(b)
        (tmp_path / "stop").symlink_to("/bin/true")
        await until(lambda: runs(a))
