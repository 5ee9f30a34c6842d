"""Tests of `kage node`, `kage check` and `kage doctor` for workers."""

import asyncio
import json
import tomllib
from pathlib import Path

import pytest

from agent.cli.main import main
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, simulate
from tests.support.workers import workers

POOL = """
[pool.shop]
nodes = ["c", "d"] # ours
max = 2
port = 8080

[pool.shop.resource.shop-app]
kit = "virtual"
id = "shop-app"
is_instance = true
"""


async def _start(cluster: VirtualCluster) -> tuple[str, str]:
    """Start two voters and two workers, and return the worker with the instance and the free one."""
    text = cluster_toml("abcd", arbiter=True, settings='workers = ["c", "d"]', hierarchies={"app": "ab"})
    for name in "abcd":
        cluster[name].edit_config(text + POOL)
        cluster[name].boot()
    await cluster.until(lambda: cluster.hosts_running("shop-app") and cluster.hosts_running("app-db"))
    await asyncio.sleep(10)
    (busy,) = cluster.hosts_running("shop-app")
    return busy, "d" if busy == "c" else "c"


async def _node(cluster: VirtualCluster, line: str, code: int = 0) -> str:
    result = await cluster["a"].kage("node", *line.split())
    assert result.code == code, result.stdout + result.stderr
    return result.stdout + result.stderr


@pytest.mark.slow
def test_removed_worker_is_drained_first_and_voters_stay_the_same() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        busy, free = await _start(cluster)
        since_s, voters = cluster.now_s, cluster["b"].agent.config.cluster.voters_mark
        assert f"would drain the instances on {busy}" in await _node(cluster, f"remove {busy} --dry-run")
        assert "is a worker" in (await cluster[free].kage("node", "remove", busy)).stderr
        assert not cluster.happened("started", "stopped", since_s=since_s)
        assert json.loads(await _node(cluster, f"remove {busy} --json"))["accepted"]
        changes = cluster.happened("started", "stopped", "fenced", "forced", since_s=since_s)
        assert [(change.kind, change.host) for change in changes] == [("started", free), ("stopped", busy)]
        config = cluster["b"].agent.config
        assert (list(config.guests), config.cluster.voters_mark) == ([free], voters)
        assert f'nodes = ["{free}"] # ours\nmax = 1\n' in config.text
        assert "fewer workers than its minimum" in await _node(cluster, f"remove {free}", 1)

    simulate(scenario)


@pytest.mark.slow
def test_worker_is_added_and_replaced_without_becoming_a_voter() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        _, free = await _start(cluster)
        since_s, before = cluster.now_s, cluster["b"].agent.config
        assert "not a managed pool" in await _node(cluster, "add e net1=10.0.1.5 --worker --pool shpo", 1)
        assert "only to workers" in await _node(cluster, "add e net1=10.0.1.5 --pool shop", 1)
        assert "already has a node" in await _node(cluster, "add c net1=10.0.1.5", 1)
        assert "still running" in await _node(cluster, f"replace {free} net1=10.0.1.5", 1)
        cluster[free].power_off()
        await asyncio.sleep(30)
        assert "Step 3 of 3" in await _node(cluster, f"replace {free} net1=10.0.1.9")
        old = before.guests[free]["net1"]
        assert cluster["b"].agent.config.text == before.text.replace(str(old), "10.0.1.9")
        assert "kage node invite e" in await _node(cluster, "add e net1=10.0.1.5 --worker --pool shop")
        after = cluster["b"].agent.config
        assert after.cluster == before.cluster
        assert tomllib.loads(after.text)["pool"]["shop"]["nodes"] == ["c", "d", "e"]
        cluster["e"].edit_config(after.text)
        cluster["e"].boot()
        await asyncio.sleep(30)
        listed = {view["name"]: view for view in json.loads(await _node(cluster, "list --workers --json"))}
        assert (listed["e"]["reachable"], listed[free]["reachable"]) == (True, False)
        assert "net1=10.0.1.9" in await _node(cluster, "list --workers")
        assert "cannot be drained" in await _node(cluster, f"remove {free}")
        assert not cluster.happened("stopped", "fenced", "forced", since_s=since_s)

    simulate(scenario)


@pytest.mark.slow
def test_idle_worker_is_not_listed_as_down_and_mistyped_pool_is_suggested() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        busy, free = await _start(cluster)
        rows = {line.split()[0]: line for line in (await _node(cluster, "list --workers")).splitlines()}
        assert "shop up" in rows[busy]
        assert "shop idle" in rows[free]
        error = (await cluster["a"].kage("maintenance", "on", "shopp")).stderr
        assert 'no node, worker, pool, hierarchy or resource is named "shopp"; did you mean "shop"?' in error
        assert 'did you mean "c"?' in (await cluster["a"].kage("maintenance", "on", "cc")).stderr

    simulate(scenario)


@pytest.mark.parametrize("command", ["check", "doctor"])
def test_worker_host_is_checked_for_its_pools_only(
    command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "cluster.toml"
    with workers(tmp_path):
        head, pool = file.read_text().split("[pool.shop]")
        file.write_text(f"{head}[pool.shop]{pool.replace('/script', '/missing')}")
        assert main([command, str(file), "--node", "w1", "--socket", f"{tmp_path}/none"]) == 1
    output = capsys.readouterr().out
    assert f"{tmp_path}/missing" in output
    assert "cold-starts" not in output
    assert "comm_path" not in output


def test_worker_is_invited_at_its_own_addresses(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    places = ["--config", f"{tmp_path}/cluster.toml", "--socket", f"{tmp_path}/none"]
    with workers(tmp_path):
        assert main(["node", "invite", "w2", "--timeout", "1ms", "--state-dir", str(tmp_path), *places]) == 4
    output = capsys.readouterr().out
    assert "127.91.1.12 or 127.91.2.12" in output
    assert "Quorum" not in output
