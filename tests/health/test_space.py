"""The warning about free space in a virtual cluster, whose hosts get disks with scripted figures."""

import asyncio
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from agent.core.effects import Kind
from agent.daemon.agent import Agent
from agent.health.space import gauge, monitor
from agent.health.space.records import QUIET_ROUNDS
from agent.notify import notifier
from agent.process.runner import Runner
from agent.system.files.free_space import measure_space, parse_stat
from recovery_kits.contract import Storage
from recovery_kits.filesystem.mounts import Mount
from tests.health.incidents.test_incidents import PAGER, Pager
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, resource_toml, simulate
from tests.support.virtual_cluster.devices import VirtualKit
from tests.support.virtual_cluster.kernel import current_process

pytestmark = pytest.mark.slow

ROUND_S = 2.0
DATA = "/mnt/app-db"
LOW = f"{DATA} on a is low on space: 20.0 MiB free (98 % used)"


def figures(free_mib: int, free_inodes: int = 900) -> str:
    """Return the output of `stat` for a filesystem with 1000 MiB and 1000 inodes."""
    return f"{1 << 20} 1000 {free_mib} {free_mib} 1000 {free_inodes}"


@dataclass
class Disks:
    """One filesystem that every virtual resource mounts at /mnt/ID, and a system disk for each host."""

    data: str = figures(500)
    system: dict[str, str] = field(default_factory=dict)
    is_read_only: bool = False
    hangs: bool = False
    calls: int = 0
    hung_calls: int = 0

    def read_mounts(self) -> list[Mount]:
        mounts = [Mount("1:0", "/", "/", read_only=False, type="xfs", source="/dev/root")]
        for name in sorted(current_process().host.running):
            root = "/" if name == "app-db" else f"/{name}"
            mounts.append(Mount("1:1", root, f"/mnt/{name}", self.is_read_only, "xfs", "/dev/data"))
        return mounts

    async def stat(self, *_argv: str, env: Mapping[str, str]) -> str:
        self.calls += 1
        if self.hangs:
            self.hung_calls += 1
            try:
                await asyncio.Event().wait()
            finally:
                self.hung_calls -= 1
        return self.data


@pytest.fixture
def disks(monkeypatch: pytest.MonkeyPatch) -> Disks:
    disks = Disks()

    def storage(kit: VirtualKit) -> Storage:
        return Storage(root=Path("/mnt", kit.parameters.id))

    def measure(_path: str) -> Any:
        return parse_stat(disks.system.get(current_process().host.name, figures(700)))

    monkeypatch.setattr(gauge, "BORROWED_DEVICES", "NOT_SET")
    monkeypatch.setattr(gauge, "read_mounts", disks.read_mounts)
    monkeypatch.setattr(gauge, "measure_space", measure)
    monkeypatch.setattr(monitor, "ProvidesStorage", VirtualKit)
    monkeypatch.setattr(monitor, "INTERVAL_S", ROUND_S)
    monkeypatch.setattr(monitor, "POLL_INTERVAL_S", ROUND_S / 4)
    monkeypatch.setattr(monitor, "MAX_AGE_S", 3 * ROUND_S)
    monkeypatch.setattr(VirtualKit, "storage", storage, raising=False)
    monkeypatch.setattr(Agent, "run_program", lambda _agent, *argv, env: disks.stat(*argv, env=env))
    return disks


async def wait_rounds(count: int = 1) -> None:
    await asyncio.sleep((count + 1) * ROUND_S * 1.3)


async def list_events(cluster: VirtualCluster, node: str = "a") -> list[str]:
    history = cluster[node].agent.history
    await cluster[node].call(history.refresh())
    events = [event for log in history.notices_by_node().values() for event in log]
    kinds = (Kind.SPACE_LOW, Kind.SPACE_OK)
    return [
        event.kind for event in sorted(events, key=lambda event: event.time) if event.notice.kind in kinds
    ]


async def list_filesystems(cluster: VirtualCluster, node: str = "a") -> list[dict[str, Any]]:
    return list(json.loads((await cluster[node].kage("status", "--json")).stdout)["filesystems"])


def test_low_filesystem_is_shown_on_every_node_and_changes_no_health_state(disks: Disks) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml() + resource_toml("app", "a-bind"))
        await wait_rounds()
        before = await cluster["b"].kage("status", "--check")
        assert "warning:" not in (await cluster["b"].kage("status")).stdout
        disks.data = figures(20)
        await wait_rounds()
        for node in "ab":
            assert f"warning: {LOW}" in (await cluster[node].kage("status")).stdout
            assert (await cluster[node].kage("status", "--check")).code == before.code == 0
            shown = [(view["node"], view["path"]) for view in await list_filesystems(cluster, node)]
            assert shown == [("a", DATA), ("a", "/"), ("b", "/")]
        metrics = (await cluster["b"].kage("metrics")).stdout
        labels = f'{{node="a",hierarchy="app",path="{DATA}"}}'
        assert f"kagemusha_filesystem_free_bytes{labels} {20 << 20}\n" in metrics
        assert f"kagemusha_filesystem_low{labels} 1\n" in metrics
        assert await list_events(cluster) == ["space-low"]
        assert not cluster.happened("stopped")

    simulate(scenario)


def test_episode_has_one_event_despite_oscillation(disks: Disks) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml())
        for free_mib, is_low in (
            (101, False),
            (99, True),
            (110, True),
            (500, False),
            (99, True),
            (500, False),
        ):
            disks.data = figures(free_mib)
            await wait_rounds()
            assert bool((await list_filesystems(cluster))[0]["text"]) is is_low
        assert await list_events(cluster) == ["space-low"]
        await wait_rounds(QUIET_ROUNDS)
        disks.data = figures(500, free_inodes=10)
        await wait_rounds()
        assert await list_events(cluster) == ["space-low", "space-ok", "space-low"]
        assert "is low on inodes: 10 free (99 % used)" in (await cluster["b"].kage("status")).stdout

    simulate(scenario)


def test_moves_and_restarts_repeat_no_event(disks: Disks) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        disks.data = disks.system["b"] = figures(20)
        await cluster.start(cluster_toml())
        await wait_rounds()
        assert await list_events(cluster) == ["space-low"] * 2
        assert (await cluster["a"].kage("switchover", "app")).code == 0
        await wait_rounds()
        assert not cluster["a"].agent.conditions.get(Kind.SPACE_LOW, DATA)
        assert cluster["b"].agent.conditions.get(Kind.SPACE_LOW, DATA)
        for node in "ab":
            cluster[node].power_off()
        for node in "ab":
            cluster[node].boot()
        await cluster.settle()
        await wait_rounds()
        assert await list_events(cluster) == ["space-low"] * 2
        assert [bool(view["text"]) for view in await list_filesystems(cluster)] == [True, False, True]

    simulate(scenario)


def test_episode_that_begins_in_a_partition_after_a_restart_has_one_event(disks: Disks) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml())
        await wait_rounds(10)
        cluster["b"].power_off()
        cluster.network.isolate("b")
        disks.system["b"] = figures(20)
        cluster["b"].boot()
        await wait_rounds()
        cluster.network.heal()
        await wait_rounds(4)
        assert await list_events(cluster) == ["space-low"]

    simulate(scenario)


def test_page_of_an_outage_does_not_blame_a_filesystem_that_is_only_low_on_space(
    disks: Disks, monkeypatch: pytest.MonkeyPatch
) -> None:
    pager = Pager()
    monkeypatch.setattr(notifier, "open_destination", lambda *_, **__: pager)

    async def scenario(cluster: VirtualCluster) -> None:
        disks.data = figures(20)
        disks.system["b"] = figures(20)
        await cluster.start(cluster_toml() + PAGER)
        await asyncio.sleep(40)
        assert not pager.messages
        for node in "ab":
            cluster[node].broken.add("app-db")
        await cluster.until(lambda: pager.messages)
        assert pager.messages[0].text.startswith("app is down")
        assert DATA not in pager.messages[0].text

    simulate(scenario)


def test_last_measurement_stays_while_the_service_is_down(disks: Disks) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        disks.data = figures(20)
        await cluster.start(cluster_toml())
        await wait_rounds()
        assert (await cluster["a"].kage("out-of-service", "app")).code == 0
        await wait_rounds(3)
        output = (await cluster["b"].kage("status")).stdout
        assert LOW in output
        assert output.count("as of") == 1
        assert 'free_bytes{node="a",hierarchy="app"' not in (await cluster["b"].kage("metrics")).stdout
        cluster["a"].edit_config(cluster_toml(hierarchies={}))
        cluster["b"].edit_config(cluster_toml(hierarchies={}))
        await wait_rounds(3)
        assert DATA not in (await cluster["b"].kage("status")).stdout

    simulate(scenario)


@pytest.mark.parametrize(("output", "is_read_only"), [(figures(0), True), ("4096 0 0 0 0 0", False)])
def test_filesystem_that_cannot_fill_up_is_left_out(disks: Disks, output: str, *, is_read_only: bool) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        disks.data = output
        disks.is_read_only = is_read_only
        await cluster.start(cluster_toml())
        await wait_rounds()
        assert [view["path"] for view in await list_filesystems(cluster)] == ["/", "/"]
        assert not await list_events(cluster)

    simulate(scenario)


def test_hung_measurement_hides_no_other_disk_and_ends_before_the_unmount(disks: Disks) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        disks.hangs = True
        disks.system["a"] = figures(20)
        await cluster.start(cluster_toml(stop="1s"))
        await cluster.until(lambda: disks.calls == 2 and disks.hung_calls)
        assert await list_events(cluster) == ["space-low"]
        assert (await cluster["a"].kage("out-of-service", "app")).code == 0
        assert disks.hung_calls == 0

    simulate(scenario)


def test_gauge_runs_the_real_stat_and_backs_off_after_a_failure(tmp_path: Path) -> None:
    async def scenario() -> None:
        real = gauge.Gauge(Runner(tmp_path / "output"), tmp_path)
        point = tmp_path / "data"
        assert await real.measure_protected(str(point), lambda: True) is None
        point.mkdir()
        assert await real.measure_protected(str(point), lambda: True) is None
        space = await real.measure_protected(str(point), lambda: True)
        assert space is not None
        assert space.size_bytes == pytest.approx(measure_space(point).size_bytes, rel=0.01)

    asyncio.run(scenario())


def test_borrowed_disks_are_not_measured(disks: Disks, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(gauge.BORROWED_DEVICES, "1:1")

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml())
        await wait_rounds()
        assert await list_filesystems(cluster) == []
        assert disks.calls == 0

    simulate(scenario)
