"""Tests with real agents that `cluster.id` separates clusters, and never separates the nodes of one."""

import asyncio
import json
import shutil
from pathlib import Path

import pytest

from agent.reconfig.arbiter_admission import release
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, simulate
from tests.support.virtual_cluster.host import Host

FIRST, SECOND = "11111111", "22222222"


def toml(cluster_id: str, nodes: str = "ab", *, protects: bool = True) -> str:
    settings = f'id = "{cluster_id}"' if cluster_id else ""
    return cluster_toml(nodes, settings=settings, hierarchies=None if protects else {})


async def apply(host: Host, text: str) -> str:
    """Apply a configuration, and return the rejection or ""."""
    Path("new.toml").write_text(text)  # noqa: ASYNC240 (the simulation runs in virtual time)
    result = await host.kage("config", "apply", "new.toml")
    return result.stdout + result.stderr if result.code else ""


def stored_id(cluster: VirtualCluster, table: str = "votes") -> str:
    return str(json.loads(cluster.arbiter.documents[f"{table}/virtual", "app"][0]).get("cluster_id", ""))


async def fail_over(cluster: VirtualCluster, *, returns: bool = False) -> None:
    (owner,) = cluster.hosts_running("app-db")
    cluster[owner].power_off()
    await cluster.until(lambda: cluster.hosts_running("app-db"))
    if returns:
        cluster[owner].boot()
        await cluster.settle()
        await asyncio.sleep(5)


@pytest.mark.parametrize("earlier_id", [FIRST, ""])
@pytest.mark.parametrize("evidence", ["app", ".check"])
def test_new_cluster_is_refused_until_the_earlier_records_are_deleted(earlier_id: str, evidence: str) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(toml(earlier_id))
        await fail_over(cluster)
        documents, key = cluster.arbiter.documents, ("votes/virtual", evidence)
        await cluster.until(lambda: key in documents)
        cluster["b"].power_off()
        cluster.arbiter.documents = {key: documents[key]}
        await cluster.start(toml(SECOND, "cd", protects=False))
        await asyncio.sleep(3)
        assert f"votes/virtual/{evidence} belongs to another" in await apply(cluster["c"], toml(SECOND, "cd"))
        cluster.arbiter.documents.clear()
        assert await apply(cluster["c"], toml(SECOND, "cd")) == ""

    simulate(scenario)


@pytest.mark.parametrize("is_destroyed", [True, False])
def test_record_of_earlier_cluster_is_replaced_only_after_its_destruction(*, is_destroyed: bool) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(toml(FIRST))
        await fail_over(cluster)
        agent = cluster["b"].agent
        assert agent.external.arbiter is not None
        if is_destroyed:
            await cluster["b"].call(release(agent.external.arbiter, agent.config))
        cluster["b"].power_off()
        for name in "cd":
            cluster[name].edit_config(toml(SECOND, "cd"))
            cluster[name].boot()
        await asyncio.sleep(8)
        assert ("another cluster" in (await cluster["c"].kage("status")).stdout) is not is_destroyed
        if is_destroyed:
            await fail_over(cluster)
        assert stored_id(cluster) == (SECOND if is_destroyed else FIRST)

    simulate(scenario)


def test_id_can_be_added_and_dropped_in_service_but_not_changed() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(toml(""))
        await fail_over(cluster, returns=True)
        cluster.arbiter.is_down = True
        assert "while the arbiter is unavailable" in await apply(cluster["a"], toml(FIRST))
        cluster.arbiter.is_down = False
        since_s = cluster.now_s
        assert await apply(cluster["a"], toml(FIRST)) == ""
        assert FIRST in await apply(cluster["a"], toml(SECOND))
        cluster["a"].edit_config(toml(SECOND))
        await cluster["a"].restart_agent()
        await asyncio.sleep(5)
        assert cluster["a"].agent.config.cluster_id == FIRST
        cluster["a"].edit_config(toml(FIRST))
        assert not cluster.happened("stopped", "fenced", since_s=since_s)
        await fail_over(cluster, returns=True)
        assert stored_id(cluster) == FIRST
        assert await apply(cluster["a"], toml("")) == ""
        assert FIRST in await apply(cluster["a"], toml(SECOND))
        await fail_over(cluster)
        assert stored_id(cluster) == ""

    simulate(scenario)


@pytest.mark.parametrize("wrong_id", [SECOND, ""])
def test_node_with_lost_state_and_wrong_id_causes_no_split_brain(wrong_id: str) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(toml(FIRST))
        cluster["b"].power_off()
        await asyncio.sleep(5)
        shutil.rmtree(cluster["b"].state_dir)
        cluster["b"].state_dir.mkdir()
        await cluster.start(toml(wrong_id), "b")
        await asyncio.sleep(10)
        assert cluster["b"].agent.config.cluster_id == wrong_id
        for source, target in ("ab", "ba"):
            cluster.network.link(source, target).is_cut = True
        await asyncio.sleep(45)
        assert [entry.host for entry in cluster.history] == ["a"]
        for source, target in ("ab", "ba"):
            cluster.network.link(source, target).is_cut = False
        cluster["b"].edit_config(toml(FIRST))
        await asyncio.sleep(10)
        await fail_over(cluster)
        assert stored_id(cluster) == FIRST

    simulate(scenario)


def test_record_of_destroyed_cluster_without_id_is_not_inherited_by_the_same_hosts() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(toml(""))
        await fail_over(cluster)
        agent = cluster["b"].agent
        assert agent.external.arbiter is not None
        await cluster["b"].call(release(agent.external.arbiter, agent.config))
        cluster["b"].power_off()
        for name in "ab":
            shutil.rmtree(cluster[name].state_dir)
            cluster[name].state_dir.mkdir()
        await cluster.start(toml(SECOND, protects=False))
        await asyncio.sleep(3)
        assert "destroyed, ID not set" in await apply(cluster["a"], toml(SECOND))

    simulate(scenario)


def test_record_with_own_id_is_accepted_whichever_node_it_names() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(toml(FIRST))
        await fail_over(cluster)
        cluster["b"].power_off()
        await cluster.start(toml(FIRST, "cd", protects=False))
        await asyncio.sleep(3)
        assert await apply(cluster["c"], toml(FIRST, "cd")) == ""

    simulate(scenario)
