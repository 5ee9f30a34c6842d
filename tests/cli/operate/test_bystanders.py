"""Tests that a move names the other processes that it terminates, and spares the operator's shell."""

import asyncio
import json
import os
import sys
from argparse import Namespace
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import pytest

from agent.cli.common import bystanders as warnings
from agent.cli.main import main
from agent.moves import bystanders
from recovery_kits.linux.obstacles import StopScope
from recovery_kits.sdk.bystanders import Bystander
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, resource_toml, simulate
from tests.support.virtual_cluster.devices import VirtualKit

pytestmark = pytest.mark.slow

BACKUP = Bystander(4_999_999, "tar", "backup")
SHELL = Bystander(os.getppid(), "bash", "alice")
NAMED_BACKUP = "tar (PID 4999999, user backup)"
CONFIG = cluster_toml("abc", hierarchies={"app": "ab"}) + resource_toml(
    "app", "files", more='depends_on = ["app-db"]'
)


@pytest.fixture
def users(monkeypatch: pytest.MonkeyPatch) -> list[Bystander]:
    """Return the processes that keep each virtual resource busy, like a filesystem."""
    processes = [BACKUP]
    remove = VirtualKit.remove

    async def find(_kit: VirtualKit, _scope: StopScope) -> list[Bystander]:
        return processes

    async def terminate(kit: VirtualKit) -> None:
        kit.tools.planned_stops.report_terminated(kit.tools.tag, processes)
        await remove(kit)

    monkeypatch.setattr(bystanders, "TerminatesBystanders", VirtualKit)
    monkeypatch.setattr(VirtualKit, "find_bystanders", find, raising=False)
    monkeypatch.setattr(VirtualKit, "remove", terminate)
    return processes


@pytest.mark.usefixtures("users")
@pytest.mark.parametrize(
    ("node", "command"),
    [
        ("a", "switchover app"),
        ("b", "switchover app"),
        ("b", "start app --node b"),
        ("a", "leave"),
        ("c", "maintenance on a --move"),
    ],
)
def test_move_warns_of_processes_and_records_them_in_one_event(node: str, command: str) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(CONFIG)
        result = await cluster[node].kage(*command.split())
        assert result.code == 0, result
        warning, record = (line for line in result.stderr.splitlines() if NAMED_BACKUP in line)
        assert "will terminate" in warning
        assert "has terminated" in record
        assert len(cluster["a"].notices("processes-terminated")) == 1

    simulate(scenario, seed=1)


def test_plan_names_processes_only_for_a_planned_move(users: list[Bystander]) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(CONFIG)
        assert NAMED_BACKUP in (await cluster["b"].kage("plan", "switchover", "app")).stdout
        assert NAMED_BACKUP not in (await cluster["b"].kage("plan", "node-lost", "a")).stdout
        users[:] = [Bystander(pid, "worker", "app") for pid in range(5_000_000, 5_000_023)]
        assert "3 more" in (await cluster["b"].kage("plan", "leave", "a")).stdout
        users.clear()
        assert (await cluster["a"].kage("switchover")).stderr == ""
        assert cluster["a"].notices("processes-terminated") == []

    simulate(scenario, seed=1)


@pytest.mark.parametrize(
    ("node", "has_terminal", "options", "is_in_data", "is_refused"),
    [
        ("a", True, "", True, True),
        ("a", True, "--node b", True, True),
        ("a", True, "--force", True, False),
        ("a", True, "", False, False),
        ("a", False, "", True, False),
        ("b", True, "", True, False),  # The PID belongs to a process on another host.
    ],
)
def test_switchover_refuses_only_on_a_terminal_to_terminate_its_own_shell(
    users: list[Bystander],
    monkeypatch: pytest.MonkeyPatch,
    *,
    node: str,
    has_terminal: bool,
    options: str,
    is_in_data: bool,
    is_refused: bool,
) -> None:
    users += [SHELL] * is_in_data
    monkeypatch.setattr(warnings, "sys", SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: has_terminal)))

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(CONFIG)
        result = await cluster[node].kage("switchover", "app", *options.split())
        assert result.code == int(is_refused), result
        assert (f"bash (PID {SHELL.pid})" in result.stderr and "`cd /`" in result.stderr) == is_refused
        assert cluster.hosts_running("app-db") == ["a" if is_refused else "b"]

    simulate(scenario, seed=1)


@pytest.mark.usefixtures("users")
def test_hung_search_prevents_no_move_and_a_shutdown_starts_none(monkeypatch: pytest.MonkeyPatch) -> None:
    searches = list[str]()

    async def hang(kit: VirtualKit, _scope: StopScope) -> None:
        searches.append(kit.tools.node)
        await asyncio.Event().wait()

    monkeypatch.setattr(VirtualKit, "find_bystanders", hang)

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(CONFIG)
        assert json.loads((await cluster["b"].kage("switchover", "--json")).stdout)["reached"]
        await cluster.settle()
        await cluster["b"].shut_down()
        await cluster.until(lambda: cluster.hosts_running("app-db") == ["a"])
        assert searches == ["a"]

    simulate(scenario, seed=1)


@pytest.mark.parametrize(
    ("handler", "command", "leaves"),
    [("operate.service:switch_over", "switchover", True), ("show.support:make_bundle", "support", False)],
)
def test_command_that_can_stop_a_service_leaves_its_directory_and_keeps_its_paths(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, handler: str, command: str, *, leaves: bool
) -> None:
    seen = list[Path]()

    def record(options: Namespace) -> int:
        seen.extend([Path.cwd(), options.socket.absolute()])
        return 0

    module, _, name = handler.partition(":")
    monkeypatch.setattr(import_module(f"agent.cli.{module}"), name, record)
    monkeypatch.setattr(sys, "argv", ["kage", command, "--socket", "agent.sock"])
    monkeypatch.chdir(tmp_path)
    assert main() == 0
    assert seen == [Path("/") if leaves else tmp_path, tmp_path / "agent.sock"]
