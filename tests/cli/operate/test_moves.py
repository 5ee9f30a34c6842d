"""Tests that every command that moves a hierarchy reports the same result, on a virtual cluster."""

import asyncio

import pytest
from msgspec.structs import replace

from agent.api.reports.status import CopyView
from agent.terminal.waiting.moves import moved_to
from recovery_kits.contract import KitError
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, resource_toml, simulate
from tests.support.virtual_cluster.devices import VirtualKit
from tests.support.virtual_cluster.kernel import current_process

EVACUATE = ("maintenance", "on", "a", "--move")
MOVES = [("switchover", "app"), EVACUATE, ("leave",)]
SLOW = resource_toml("app", "web", start="5s", stop="3s", more='depends_on = ["app-db"]')
CONFIG = cluster_toml("abc", hierarchies={"app": "ab"}) + SLOW


@pytest.fixture
def fails_on_b(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the slow resource fail at the end of its start on host b."""
    original = VirtualKit.restore

    async def restore(kit: VirtualKit) -> None:
        await original(kit)
        if (current_process().host.name, kit.parameters.id) == ("b", "web"):
            raise KitError("web", "restore", "no licence")

    monkeypatch.setattr(VirtualKit, "restore", restore)


@pytest.mark.usefixtures("fails_on_b")
@pytest.mark.parametrize("command", MOVES)
def test_move_fails_with_cause_if_start_fails(command: tuple[str, ...]) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(CONFIG)
        result = await cluster["a"].kage(*command)
        assert result.code == 1, result
        assert "no licence" in result.stderr
        assert "kage recover web" in result.stderr
        assert cluster.hosts_running("web") == ["a"]
        if command == EVACUATE:  # A repeated command waits for an eligible standby.
            result = await cluster["a"].kage(*command, "--timeout", "2s")
            assert (result.code, "no licence" in result.stderr) == (4, True), result

    simulate(scenario, seed=1)


@pytest.mark.usefixtures("fails_on_b")
def test_failed_move_names_rollback_that_waits_for_replica() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(CONFIG)
        (before,) = cluster["a"].status().hierarchies
        await cluster["a"].kage("switchover", "app")
        (view,) = cluster["b"].status().hierarchies
        stale = replace(
            view.nodes["a"], eligible=False, why_not="stale", copies={"m": CopyView(holds="whole")}
        )
        view = replace(view, owner="b", nodes=view.nodes | {"a": stale})
        blocker = moved_to("b", before)(view).blocker
        assert "A rollback to a waits until that node is eligible again (stale)" in blocker

    simulate(scenario, seed=1)


@pytest.mark.usefixtures("fails_on_b")
@pytest.mark.parametrize("command", MOVES[1:])
def test_departure_follows_hierarchy_to_next_standby(command: tuple[str, ...]) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("abc") + SLOW)
        result = await cluster["a"].kage(*command)
        assert result.code == 0, result
        assert cluster["a"].status().hierarchies[0].nodes["c"].phase == "running"

    simulate(scenario, seed=1)


@pytest.mark.parametrize("command", [*MOVES, (*EVACUATE, "--timeout", "4s")])
def test_move_waits_for_start_and_survives_restart_of_local_agent(command: tuple[str, ...]) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(CONFIG)
        move = asyncio.create_task(cluster["a"].kage(*command))
        await cluster.until(lambda: "web" in cluster["b"].running)
        await asyncio.sleep(2)
        cluster["a"].kill_agent()
        result = await move
        assert result.code == 0, result
        assert cluster["b"].status().hierarchies[0].nodes["b"].phase == "running"

    simulate(scenario, seed=1)
