"""Tests that the virtual cluster runs real agents, is repeatable, and detects what it must."""

import asyncio
import subprocess

import pytest

from tests.support.virtual_cluster import (
    ViolationError,
    VirtualCluster,
    cluster_toml,
    resource_toml,
    simulate,
)

pytestmark = pytest.mark.slow


async def _fail_over(cluster: VirtualCluster) -> list[str]:
    await cluster.start(cluster_toml("ab"))
    cluster.network.configure(loss=0.05, duplication=0.1)
    (owner,) = cluster.hosts_running("app-db")
    cluster[owner].power_off()
    await cluster.settle()
    assert cluster.hosts_running("app-db") == ["b" if owner == "a" else "a"]
    cluster[owner].boot()
    await cluster.settle()
    return [line for line in cluster.trace if "cluster.toml" not in line]


def test_seed_determines_the_trace_of_a_failover() -> None:
    assert simulate(_fail_over, 1) == simulate(_fail_over, 1) != simulate(_fail_over, 2)


def test_guardian_fences_owner_whose_agent_stays_down() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("abc"))
        (owner,) = cluster.hosts_running("app-db")
        cluster[owner].kill_agent(restart=False)
        await asyncio.sleep(5)
        await cluster.settle()
        assert [(fence.host, fence.detail) for fence in cluster.happened("fenced")] == [
            (owner, "the guardian's deadline passed")
        ]

    simulate(scenario)


def test_commands_apply_a_change_and_reboot_hands_over() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("abc", stop="3s"))
        file = cluster["b"].config_file.with_name("new.toml")
        file.write_text(cluster_toml("abc", stop="3s", paths=2))
        assert (await cluster["b"].kage("config", "apply", str(file))).code == 0
        await cluster.until(
            lambda: all(cluster[name].is_up and "net2" in cluster[name].agent.config.text for name in "abc")
        )
        await cluster.settle()
        for name in "abc":
            cluster[name].edit_config(
                file.read_text() + resource_toml("app", "web", more='depends_on = ["app-db"]')
            )
        await cluster.until(lambda: cluster.hosts_running("web"))
        (owner,) = cluster.hosts_running("app-db")
        await cluster[owner].reboot()
        await cluster.settle()
        assert cluster.hosts_running("app-db") not in ([], [owner])
        assert not cluster.happened("fenced", "forced")

    simulate(scenario)


def test_split_brain_without_quorum_violates_the_invariant() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab", arbiter=False, settings='quorum = "none"'))
        cluster.network.cut("a", "b")
        await asyncio.sleep(30)

    with pytest.raises(ViolationError, match="while it runs on"):
        simulate(scenario)


def test_simulated_code_cannot_start_a_process() -> None:
    async def scenario(_cluster: VirtualCluster) -> None:
        with pytest.raises(PermissionError):
            subprocess.run(["/bin/true"], check=True)  # noqa: ASYNC221
        await asyncio.sleep(1)

    with pytest.raises(ViolationError, match="tried to start a thread or a process"):
        simulate(scenario)
