"""Tests which programs of a unit must be the same on a standby."""

import asyncio
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from agent.system.processes.programs import find_program
from recovery_kits.systemd.kit import SystemdKit, SystemdParameters
from recovery_kits.testing import tools


def required_programs(commands: list[str], settings: str = "", mounts: tuple[Path, ...] = ()) -> list[str]:
    """Return the programs that the kit compares for `ExecStart` values that have no arguments."""
    output = "".join(
        f"ExecStart={{ path={command.lstrip('-')} ; argv[]={command.lstrip('-')} ; "
        f"ignore_errors={'yes' if command.startswith('-') else 'no'} ; pid=0 }}\n"
        for command in commands
    )
    facilities = replace(tools(AsyncMock(return_value=output + settings)), mounts=mounts)
    items = asyncio.run(SystemdKit(SystemdParameters(unit="app.service"), facilities).relies_on())
    return [item.name for item in items if item.kind == "program"]


@pytest.mark.parametrize(
    ("commands", "settings", "expected"),
    [
        (["/opt/first", "/opt/second", "/opt/first"], "Type=oneshot", ["/opt/first", "/opt/second"]),
        (["/opt/my server"], "Type=simple", ["/opt/my server"]),
        (["sleep"], "Environment=PATH=/opt", [find_program("sleep")]),
        (["not-installed"], "", []),
        (["/opt/job", "-/opt/optional"], "Type=oneshot", ["/opt/job"]),
        (["-/opt/optional"], "Type=oneshot", []),
        (["-/opt/daemon"], "Type=simple", ["/opt/daemon"]),
        (["/bin/sleep"], "RootDirectory=/srv/root", []),
        (["sleep"], "RootImage=/srv/root.raw", []),
    ],
)
def test_programs_that_a_start_needs_from_the_host_are_required(commands, settings, expected) -> None:
    assert required_programs(commands, settings) == expected


def test_bare_name_is_found_in_the_search_path_of_the_unit(tmp_path: Path) -> None:
    (tmp_path / "sleep").touch(0o755)
    assert required_programs(["sleep"], f"ExecSearchPath=/absent {tmp_path}") == [f"{tmp_path}/sleep"]


def test_program_that_moves_with_the_service_is_not_required(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("data/app")
    commands = [f"{tmp_path}/{name}" for name in ("data/app", "link", "data2/app")]
    assert required_programs(commands, "Type=oneshot", (tmp_path / "data",)) == [f"{tmp_path}/data2/app"]
