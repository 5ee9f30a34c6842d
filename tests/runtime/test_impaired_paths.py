"""Tests of real agents in virtual time on comm paths that drop large packets or TCP."""

import asyncio

import pytest

from tests.support.virtual_cluster import VirtualCluster, cluster_toml, resource_toml, simulate

# With this many resources, neither the report nor the configuration fits into one packet.
RESOURCES = "".join(resource_toml("app", f"part-{number}") for number in range(20))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("nodes", "arbiter", "fault", "remedy"),
    [
        ("ab", True, {"max_bytes": 1_232}, "Lower the MTU"),
        ("abc", False, {"passes_tcp": False}, "Allow TCP port"),
    ],
    ids=["large packets", "tcp"],
)
def test_handover_and_apply_work_and_status_warns_until_repair(
    nodes: str, arbiter: bool, fault: dict[str, object], remedy: str
) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        text = cluster_toml(nodes, arbiter=arbiter) + RESOURCES
        await cluster.start(text)
        cluster.network.configure(**fault)
        (owner,) = cluster.hosts_running("app-db")
        standby = cluster["b" if owner == "a" else "a"]
        assert (await standby.kage("in-service", "app", "--node", standby.name)).code == 0
        file = standby.config_file.with_name("new.toml")
        file.write_text(text + resource_toml("app", "web"))
        assert (await standby.kage("config", "apply", str(file))).code == 0
        await cluster.until(lambda: cluster.hosts_running("web") == [standby.name])
        await cluster.until(lambda: any(remedy in warning for warning in standby.status().warnings))
        cluster.network.heal()
        await asyncio.sleep(15)
        assert not any(remedy in warning for warning in standby.status().warnings)
        assert len(standby.notices("path-impaired")) == len(nodes) - 1
        assert not cluster.happened("fenced", "forced")

    simulate(scenario)
