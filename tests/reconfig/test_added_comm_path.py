"""Tests of adding a comm path, with the real agents and the real `kage` in virtual time."""

import asyncio

import pytest

from agent.terminal import exits
from tests.support.messages import english
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, simulate

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("dry_run", [(), ("--dry-run",)])
def test_comm_path_with_address_that_its_node_lacks_is_rejected(dry_run):
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab"))
        file = cluster["a"].config_file.with_name("new.toml")
        file.write_text(cluster_toml("ab", paths=2).replace("10.0.2.2", "10.0.2.99"))
        result = await cluster["a"].kage("config", "apply", str(file), *dry_run)
        assert result.code == exits.REFUSED
        reason = english("path-address-missing", key="comm_path.net2.b", address="10.0.2.99")
        assert f"b: {reason}" in result.stdout + result.stderr
        assert [len(cluster[name].agent.config.paths) for name in "ab"] == [1, 1]

    simulate(scenario)


@pytest.mark.parametrize("nodes", ["ab", "abc"])
def test_peer_that_restarts_for_the_change_is_not_reported_as_missing(nodes):
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml(nodes))
        standby = cluster["b"]
        file = standby.config_file.with_name("new.toml")
        file.write_text(cluster_toml(nodes, paths=2))
        await standby.kage("config", "apply", str(file), "--timeout", "100ms")
        seen = ""
        while (result := await standby.kage("config", "wait", "--timeout", "50ms")).code != exits.OK:
            seen += result.stdout
            await asyncio.sleep(0.05)
        assert "b: activated" in seen
        assert "quorum" not in seen
        assert "unreachable" not in seen + result.stdout
        assert [len(cluster[name].agent.config.paths) for name in nodes] == [2] * len(nodes)

    simulate(scenario)


def test_peer_that_does_not_return_from_its_restart_is_reported_as_missing():
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("abc"))
        file = cluster["b"].config_file.with_name("new.toml")
        file.write_text(cluster_toml("abc", paths=2))
        applying = asyncio.create_task(cluster["b"].kage("config", "apply", str(file)))
        await cluster.until(lambda: not cluster["a"].is_up)  # The owner restarts last.
        await asyncio.sleep(0.1)
        cluster["a"].power_off()
        result = await applying
        assert (result.code, english("apply-later", node="a") in result.stdout) == (exits.OK, True)

    simulate(scenario)
