"""Tests when the status warns of different configurations, with real agents in virtual time."""

import asyncio

import pytest

from tests.support.virtual_cluster import VirtualCluster, cluster_toml, simulate
from tests.support.virtual_cluster.cluster import resource_toml


def drift_warnings(cluster: VirtualCluster) -> list[str]:
    warnings = (warning for node in "abc" for warning in cluster[node].status().warnings)
    return [warning for warning in warnings if "different active configuration" in warning]


@pytest.mark.slow
def test_successful_apply_raises_no_drift_warning_but_later_drift_does() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        text, a = cluster_toml("abc"), cluster["a"]
        await cluster.start(text)
        text += resource_toml("app", "web")
        change = asyncio.create_task(a.call(a.services.config_coordinator.apply(text, dry_run=False)))
        for _ in range(500):
            await asyncio.sleep(0.005)
            assert drift_warnings(cluster) == []
        assert (await change).accepted
        cluster["b"].edit_config(text + resource_toml("app", "mail"))
        await cluster.until(lambda: bool(drift_warnings(cluster)), 15, what="the drift warning")

    simulate(scenario)
