"""Tests where the state of a running unit is searched."""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.readiness.comparison.scope import Scope
from agent.readiness.left_behind import units
from agent.readiness.left_behind.units import LeftBehind, StateSearch
from agent.system.blocking import DiskRunner
from recovery_kits.systemd.unit import UnitStatus
from tests.kits.fakes import ScriptedRunner
from tests.readiness.left_behind.host import relocate, write
from tests.readiness.left_behind.test_search import ANONYMOUS
from tests.support.waiting import on_loop


@pytest.fixture
def work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Provide the working directory of the unit's only process."""
    relocate(tmp_path, monkeypatch)
    (directory := tmp_path / "opt/shop").mkdir(parents=True)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd=directory) as process:
        monkeypatch.setattr(UnitStatus, "pids", lambda _: [process.pid])
        yield directory


async def search(command: str = "cat", settings: str = "") -> LeftBehind:
    run = ScriptedRunner()
    start = f"ExecStart={{ path=/usr/bin/env ; argv[]={command} ; ignore_errors=no }}"
    run.respond(
        "systemctl", response=f"Id=shop.service\nLoadState=loaded\nActiveState=active\n{start}\n{settings}"
    )
    for engine in ("podman", "docker"):
        run.respond(engine, "container", "inspect", response="{}")
        mounts = json.dumps([ANONYMOUS | {"Destination": "/data"}])
        run.respond(engine, "container", "inspect", "--format", "{{json .Mounts}}", "notes", response=mounts)
    return await StateSearch(run=run, disk=DiskRunner(10), scope=Scope()).in_unit("shop.service")


@on_loop
async def test_database_in_the_working_directory_is_state_but_code_and_logs_are_not(work: Path) -> None:
    write(work, "shop.py", "shop.log", "nohup.out", "__pycache__/shop.pyc", "settings.toml", "static/a.png")
    assert await search() == LeftBehind()
    write(work, "shop.sqlite3")
    assert [state.path for state in (await search()).state] == [work / "shop.sqlite3"]


@on_loop
async def test_directory_that_the_command_line_names_is_searched(work: Path) -> None:
    write(data := work.with_name("store"), "dump.rdb")
    assert [state.path for state in (await search(f"redis-server --dir {data}")).state] == [data]


@on_loop
async def test_directory_of_the_user_is_searched_without_any_setting(work: Path, tmp_path: Path) -> None:
    write(data := tmp_path / "var/lib/orders", "1")
    uid = os.geteuid() or units.NOBODY - 1
    for path in (data, data / "1"):
        os.chown(path, uid, -1)
    assert [state.path for state in (await search(settings=f"User={uid}")).state] == [data]


@pytest.mark.parametrize(
    "command",
    ["podman run --rm --name notes notes:1", "docker run --name=notes notes:1", "docker start -a notes"],
)
@on_loop
async def test_container_of_a_unit_is_inspected(work: Path, command: str) -> None:
    assert (await search(command)).volumes == ["/data"]


@on_loop
async def test_state_is_found_in_the_last_of_many_places(work: Path, tmp_path: Path) -> None:
    places = [tmp_path / f"srv/site{number}" for number in range(60)]
    for place in places:
        write(place, "index.php")
    write(places[-1], "orders.db")
    found = await search(settings=f"ReadWritePaths={' '.join(map(str, places))}")
    assert [state.path for state in found.state] == [places[-1] / "orders.db"]
