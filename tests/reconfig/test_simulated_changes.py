"""Tests of single configuration changes, with the real agents and the real `kage` in virtual time."""

from __future__ import annotations

import asyncio
import json

from agent.cli import exits
from agent.runtime.result import Status
from tests.support.virtual_cluster import (
    VirtualCluster,
    cluster_toml,
    resource_toml,
    simulate,
)

NODES = "abc"
SLOW = resource_toml("app", "slow", stop="25s")


def test_change_with_slow_stop_is_pending_and_then_applied() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        text = cluster_toml("ab", preset="conservative")
        await cluster.start(text + SLOW)
        standby = next(cluster[name] for name in "ab" if "slow" not in cluster[name].running)
        file = standby.config_file.with_name("new.toml")
        file.write_text(text)
        pending = await standby.kage("config", "apply", str(file), "--timeout", "1s", "--json")
        report = json.loads(pending.stdout)
        assert (pending.code, report["outcome"]) == (exits.TIMED_OUT, "pending")
        assert sorted(report["nodes"].values()) == ["committing", "prepared"]
        assert (await standby.kage("config", "wait")).code == exits.OK
        assert [cluster[name].agent.config.text for name in "ab"] == [text, text]
        assert not cluster.hosts_running("slow")

    simulate(scenario)


def test_apply_waits_for_rolling_restart_that_fences_no_node() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab"))
        text, file = cluster_toml("ab", paths=2), cluster["b"].config_file.with_name("new.toml")
        file.write_text(text)
        result = await cluster["b"].kage("config", "apply", str(file))
        assert result.code == exits.OK, result
        await cluster.until(lambda: cluster["a"].is_up and cluster["a"].agent.config.text == text)
        assert cluster["b"].agent.config.text == text
        assert not cluster.happened("fenced", "forced", "stopped")

    simulate(scenario)


def test_change_that_deletes_resources_on_two_owners_is_applied() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        text = cluster_toml(NODES, preset="conservative", hierarchies={"app": "ab", "batch": "ba"})
        await cluster.start(text + SLOW + resource_toml("batch", "job"))
        assert cluster.hosts_running("slow") != cluster.hosts_running("job")
        file = cluster["c"].config_file.with_name("new.toml")
        file.write_text(text)
        result = await cluster["c"].kage("config", "apply", str(file))
        assert result.code == exits.OK, result
        assert {cluster[name].agent.config.text for name in NODES} == {text}

    simulate(scenario)


def test_change_is_rejected_promptly_if_owner_of_deleted_resource_is_away() -> None:
    """Waiting for that owner to stop the resource would block all other changes for minutes."""

    async def scenario(cluster: VirtualCluster) -> None:
        text = cluster_toml(NODES, preset="conservative")
        await cluster.start(text + SLOW)
        (owner,) = cluster.hosts_running("slow")
        await cluster[owner].stop_agent()
        await asyncio.sleep(1)
        host = next(cluster[name] for name in NODES if name != owner)
        result = await host.call(host.services.config_coordinator.apply(text, dry_run=False))
        assert result.status is Status.REJECTED, result.text
        assert host.config_file.read_text() == text + SLOW

    simulate(scenario)
