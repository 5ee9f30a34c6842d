"""Tests with real agents that a node which missed a change and boots alone starts no superseded resource."""

import asyncio
from pathlib import Path

import pytest

from tests.support.virtual_cluster import VirtualCluster, cluster_toml, simulate

pytestmark = pytest.mark.slow


async def miss_change(cluster: VirtualCluster, nodes: str, *, by_apply: bool) -> str:
    """Replace the resource while b is off, power a off and boot b. Return the new configuration."""
    old = cluster_toml(nodes, settings='startup_grace = "5s"', hierarchies={"app": "ab"})
    new = old.replace('id = "app-db"', 'id = "migrated"')
    await cluster.start(old)
    assert cluster.hosts_running("app-db") == ["a"]
    cluster["b"].power_off()
    await asyncio.sleep(3)
    if by_apply:
        Path("new.toml").write_text(new)  # noqa: ASYNC240 (the simulation runs in virtual time)
        result = await cluster["a"].kage("config", "apply", "new.toml")
        assert result.code == 0, result
    else:
        for name in nodes.replace("b", ""):
            cluster[name].edit_config(new)
            result = await cluster[name].kage("config", "reload")
            assert result.code == 0, result
    await cluster.until(lambda: cluster.hosts_running("migrated"))
    cluster["a"].power_off()
    cluster["b"].boot()
    await asyncio.sleep(40)
    assert not cluster["b"].running
    return new


def alarm_messages(cluster: VirtualCluster) -> list[str]:
    """Return the message ids of the notices on b about the missed change."""
    phrases = [entry.notice.phrase for entry in cluster["b"].notices("config-missed")]
    return [phrase["id"] for phrase in phrases if phrase is not None]


@pytest.mark.parametrize(("nodes", "by_apply"), [("ab", True), ("abc", False)])
def test_node_waits_until_operator_installs_the_file(nodes: str, *, by_apply: bool) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        new = await miss_change(cluster, nodes, by_apply=by_apply)
        for command in (("status",), ("ready",), ("plan", "in-service", "app"), ("in-service", "app")):
            result = await cluster["b"].kage(*command)
            assert "missed a configuration change" in result.stdout + result.stderr, result
        cluster["b"].edit_config(new)
        result = await cluster["b"].kage("config", "reload")
        assert result.code == 0, result
        await cluster.until(lambda: cluster.hosts_running("migrated") == ["b"], 40)
        assert alarm_messages(cluster) == ["definition-missed", "definition-usable"]
        assert [entry.host for entry in cluster.happened("started") if entry.detail == "app-db"] == ["a"]

    simulate(scenario)


def test_override_starts_old_resource_and_is_logged() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await miss_change(cluster, "ab", by_apply=False)
        result = await cluster["b"].kage("in-service", "app", "--use-local-config")
        assert result.code == 0, result
        assert cluster.hosts_running("app-db") == ["b"]
        assert alarm_messages(cluster) == ["definition-missed", "definition-overridden", "definition-usable"]

    simulate(scenario)
