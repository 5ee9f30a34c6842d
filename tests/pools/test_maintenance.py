"""Tests of the maintenance of workers and pools, with real agents and `kage` in virtual time."""

import asyncio

import pytest

from agent.core.ids import HierarchyId
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, simulate

pytestmark = pytest.mark.slow

SHOP = HierarchyId("shop")
POOL = """
[pool.shop]
nodes = ["c", "d"]
min = 1
max = 1

[pool.shop.resource.shop-app]
kit = "virtual"
id = "shop-app"
is_instance = true
"""


async def _start(cluster: VirtualCluster, mode: str = "automatic") -> tuple[str, str]:
    """Start three voters and two workers, and return the worker with the instance and the free one."""
    text = cluster_toml("abecd", settings='workers = ["c", "d"]', hierarchies={})
    for name in "abcde":  # `cluster.start` would wait for an instance on every worker.
        cluster[name].edit_config(text + POOL)
        cluster[name].boot()
    await cluster.until(lambda: cluster.hosts_running("shop-app"), what="an instance")
    await asyncio.sleep(5)
    assert (await cluster["a"].kage("pool", "mode", "shop", mode)).code == 0
    (busy,) = cluster.hosts_running("shop-app")
    return busy, "d" if busy == "c" else "c"


@pytest.mark.parametrize(("on_worker", "mode"), [(False, "supervised"), (True, "automatic")])
def test_worker_maintenance_starts_replacement_before_stopping_instance(on_worker: bool, mode: str) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        busy, free = await _start(cluster, mode)
        since_s = cluster.now_s
        result = await cluster[busy if on_worker else "b"].kage("maintenance", "on", busy, "--move")
        assert result.code == 0, result.stderr
        await cluster.until(lambda: cluster.hosts_running("shop-app") == [free])
        changes = cluster.happened("started", "stopped", since_s=since_s)
        assert [(change.kind, change.host) for change in changes] == [("started", free), ("stopped", busy)]

        stuck = await cluster["a"].kage("maintenance", "on", free, "--move", "--timeout", "15s")
        assert "stays until an instance on another worker serves clients" in stuck.stderr
        assert cluster.hosts_running("shop-app") == [free]
        assert (await cluster["a"].kage("pools")).stdout.count("in maintenance") == 2
        assert (await cluster["a"].kage("maintenance", "off", "--all")).code == 0
        await asyncio.sleep(5)
        assert "in maintenance" not in (await cluster["a"].kage("pools")).stdout

    simulate(scenario)


def test_pool_in_maintenance_replaces_nothing_until_it_expires() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        busy, free = await _start(cluster)
        result = await cluster["b"].kage("maintenance", "on", "shop", "--for", "1min", "--why", "schema")
        assert result.code == 0, result.stderr
        await asyncio.sleep(5)
        cluster[busy].broken.add("shop-app")
        await asyncio.sleep(15)
        assert "shop-app is not running" in (await cluster["a"].kage("pools")).stdout
        assert cluster.hosts_running("shop-app") == [busy]
        assert "schema" in (await cluster["a"].kage("pools")).stdout
        assert "kage maintenance off shop" in (await cluster["a"].kage("pool", "roll", "shop")).stderr
        cluster[busy].power_off()
        await asyncio.sleep(20)
        assert cluster.hosts_running("shop-app") == []
        await asyncio.sleep(20)
        await cluster.until(lambda: cluster.hosts_running("shop-app") == [free])

    simulate(scenario)


def test_pool_stopped_for_maintenance_resumes_on_the_same_worker() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        busy, _ = await _start(cluster)
        result = await cluster["a"].kage("maintenance", "on", "shop", "--stop")
        assert (result.code, cluster.hosts_running("shop-app")) == (0, []), result.stderr
        cluster["a"].kill_agent()
        await asyncio.sleep(20)
        assert cluster.hosts_running("shop-app") == []
        assert (await cluster["b"].kage("maintenance", "off", "shop")).code == 0
        await cluster.until(lambda: cluster.hosts_running("shop-app") == [busy])
        await cluster.until(lambda: cluster[busy].agent.context.cluster.hierarchy_maintenance(SHOP) is None)

    simulate(scenario)
