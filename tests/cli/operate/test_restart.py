"""Tests of `kage restart` with interruptions, failures and concurrent commands, on a virtual cluster."""

import asyncio
import json
from typing import Any

import pytest

from agent.health.service_state import INTERRUPTED, is_planned, service_state
from recovery_kits.contract import KitError
from tests.cli.operate.test_daily_commands import refusal, succeed
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, resource_toml, simulate
from tests.support.virtual_cluster.devices import VirtualKit

CONFIG = (
    cluster_toml("ab")
    + resource_toml("app", "web", start="2s", stop="2s", more='depends_on = ["app-db"]')
    + resource_toml("app", "vip", more='depends_on = ["web"]')
)
ALL = {"app-db", "web", "vip"}
both_scopes = pytest.mark.parametrize("name", ["app", "web"])


async def begin_restart(cluster: VirtualCluster, name: str) -> asyncio.Task[Any]:
    """Run the command on the standby, and return while the owner is stopping the slow resource."""
    command = asyncio.create_task(cluster["b"].kage("restart", name))
    await cluster.until(lambda: "vip" not in cluster["a"].running)
    await asyncio.sleep(0.5)
    return command


@both_scopes
@pytest.mark.parametrize("maintained", [None, "app", "a"])
def test_restart_completes_after_command_is_killed(name: str, maintained: str | None) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(CONFIG)
        if maintained:
            await succeed(cluster, "maintenance", "on", maintained)
        (await begin_restart(cluster, name)).cancel()
        await cluster.until(lambda: "web" in {stop.detail for stop in cluster.happened("stopped")})
        await cluster.until(lambda: set(cluster["a"].running) == ALL, 10)
        await asyncio.sleep(1)
        assert json.loads(await succeed(cluster, "restart", name, "--json", on="b"))["took_ms"] >= 4_000

    simulate(scenario, seed=1)


@both_scopes
@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("delay_s", [0, 2])
def test_next_agent_starts_what_restart_stopped_in_maintenance(
    name: str, is_killed: bool, delay_s: int
) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(CONFIG)
        await succeed(cluster, "maintenance", "on", "app")
        command = await begin_restart(cluster, name)
        await asyncio.sleep(delay_s)
        if is_killed:
            cluster["a"].kill_agent()
        else:
            await cluster["a"].restart_agent()
        result = await command
        assert set(cluster["a"].running) == ALL
        assert result.code == 0 or "agent exited before it had finished" in result.stderr, result

    simulate(scenario, seed=1)


def test_finished_restart_does_not_make_next_agent_start_resource_in_maintenance() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(CONFIG)
        await succeed(cluster, "maintenance", "on", "app")
        await succeed(cluster, "restart", "web")
        await asyncio.sleep(1)
        cluster["a"].stop_resource("vip")
        cluster["a"].kill_agent()
        await asyncio.sleep(15)
        assert set(cluster["a"].running) == ALL - {"vip"}
        await succeed(cluster, "restart", "vip")
        assert set(cluster["a"].running) == ALL

    simulate(scenario, seed=1)


@both_scopes
def test_failed_stop_aborts_restart_and_restores_service(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    original, busy = VirtualKit.remove, set[str]()

    async def remove(kit: VirtualKit) -> None:
        if kit.parameters.id in busy:
            raise KitError("web", "remove", "it is busy")
        await original(kit)

    monkeypatch.setattr(VirtualKit, "remove", remove)
    monkeypatch.setattr(VirtualKit, "force_remove", remove)

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(CONFIG)
        busy.add("web")
        result = await cluster["b"].kage("restart", name)
        assert (result.code, set(cluster["a"].running)) == (1, ALL)
        assert "it is busy. app is in service on a again" in result.stderr
        alarms = await succeed(cluster, "events", "--severity", "alarm")
        assert "The restart was aborted because web" in alarms
        assert "stays down" not in alarms
        busy.clear()
        await succeed(cluster, "restart", name, on="b")

    simulate(scenario, seed=1)


@both_scopes
@pytest.mark.parametrize("in_maintenance", [False, True])
def test_failed_start_is_reported_with_cause(name: str, in_maintenance: bool) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(CONFIG)
        if in_maintenance:
            await succeed(cluster, "maintenance", "on", "app")
        command = await begin_restart(cluster, name)
        cluster["a"].broken.add("web")
        result = await command
        assert result.code == 1
        assert "web is broken on a" in result.stderr
        assert set(cluster["b"].running) == (set() if in_maintenance else ALL)
        cluster["a"].broken.clear()
        await succeed(cluster, "restart", name)
        assert set(cluster["a" if in_maintenance else "b"].running) == ALL

    simulate(scenario, seed=1)


@both_scopes
def test_stop_overrides_restart_and_second_restart_is_refused_silently(name: str) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(CONFIG)
        command = await begin_restart(cluster, name)
        second = await cluster["a"].kage("restart", name)
        assert (second.code, second.stdout) == (1, "")
        await succeed(cluster, "stop", "app")
        assert "did not complete" in (await command).stderr
        await asyncio.sleep(5)
        assert not cluster["a"].running

    simulate(scenario, seed=1)


@both_scopes
def test_start_during_restart_neither_cancels_nor_blocks_it(name: str) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(CONFIG)
        await succeed(cluster, "stop", "vip")
        command = await begin_restart(cluster, name)
        await succeed(cluster, "start", "app")
        assert ((await command).code, set(cluster["a"].running)) == (0, ALL)
        assert ("app-db" in {stop.detail for stop in cluster.happened("stopped")}) is (name == "app")

    simulate(scenario, seed=1)


def test_restart_above_failed_dependency_is_refused() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(CONFIG)
        cluster["a"].broken.add("app-db")
        await succeed(cluster, "maintenance", "on", "app")
        await asyncio.sleep(1)
        assert "run: kage restart app-db" in await refusal(cluster, "restart", "web")
        assert not cluster.happened("stopped")

    simulate(scenario, seed=1)


@both_scopes
def test_status_shows_restart_as_planned_interruption(name: str) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(CONFIG)
        await begin_restart(cluster, name)
        assert "restarting on a" in await succeed(cluster, "status", on="b")
        while "vip" not in cluster["a"].running:
            status = cluster["b"].status()
            assert service_state(status, status.hierarchies[0]) == INTERRUPTED
            assert is_planned(status, status.hierarchies[0])
            await asyncio.sleep(0.05)

    simulate(scenario, seed=1)
