"""Tests that the agents finish operations whose command has been killed, on a virtual cluster."""

import asyncio
import json

import pytest

from tests.cli.operate.test_daily_commands import succeed
from tests.support.virtual_cluster import cluster_toml, resource_toml, simulate

pytestmark = pytest.mark.slow

ALL = {"base-db", "mid-db", "top-db"}
CHAIN = (
    cluster_toml("ab", hierarchies=dict.fromkeys(("base", "mid", "top"), "ab"), start="3s", stop="3s")
    .replace("[hierarchy.mid]\n", '[hierarchy.mid]\nafter = ["base"]\n')
    .replace("[hierarchy.top]\n", '[hierarchy.top]\nafter = ["mid"]\n')
)


@pytest.fixture(autouse=True)
def infrequent_polls(monkeypatch):
    """Poll less often, because the commands' requests take most of a simulation's time."""
    monkeypatch.setattr("agent.terminal.waiting.polling.POLL_INTERVAL_S", 0.7)


def running(cluster):
    return {*cluster["a"].running, *cluster["b"].running}


def order(cluster, kind, since_s=0.0):
    return [entry.detail for entry in cluster.happened(kind, since_s=since_s)]


async def launch(cluster, *arguments, on="a", for_s=1.0):
    """Start a command and let it run for a while. Cancelling the task kills the command."""
    command = asyncio.create_task(cluster[on].kage(*arguments))
    await asyncio.sleep(for_s)
    assert not command.done()
    return command


def test_stop_all_and_start_all_finish_in_order_after_command_is_killed():
    async def scenario(cluster):
        await cluster.start(CHAIN)
        (await launch(cluster, "stop", "--all")).cancel()
        await cluster.until(lambda: not running(cluster))
        assert order(cluster, "stopped") == ["top-db", "mid-db", "base-db"]
        since_s = cluster.now_s
        (await launch(cluster, "start", "--all", on="b")).cancel()
        await cluster.settle()
        assert order(cluster, "started", since_s) == ["base-db", "mid-db", "top-db"]

    simulate(scenario, seed=1)


@pytest.mark.parametrize(("host", "after_s"), [("a", 0.05), ("a", 4.0), ("b", 0.05), ("b", 4.0)])
def test_opposite_supersedes_sequence_in_progress(host, after_s):
    async def scenario(cluster):
        await cluster.start(CHAIN)
        stop = await launch(cluster, "stop", "--all", for_s=after_s)
        await succeed(cluster, "start", "--all", on=host)
        assert ((await stop).code, "superseded by `kage start --all`" in (await stop).stderr) == (1, True)
        await asyncio.sleep(5)
        assert running(cluster) == ALL
        assert "base-db" not in order(cluster, "stopped")

        await succeed(cluster, "stop", "--all")
        start = await launch(cluster, "start", "--all", for_s=after_s)
        await succeed(cluster, "stop", "--all", on=host)
        await asyncio.sleep(5)
        assert ((await start).code, running(cluster)) == (1, set())

    simulate(scenario, seed=1)


@pytest.mark.parametrize("host", "ab")
def test_repeated_sequence_is_harmless(host):
    async def scenario(cluster):
        await cluster.start(CHAIN)
        for verb, expected in (("stop", set()), ("start", ALL)):
            first = await launch(cluster, verb, "--all")
            await succeed(cluster, verb, "--all", on=host)
            assert ((await first).code, running(cluster)) == (0, expected)
        assert order(cluster, "stopped") == ["top-db", "mid-db", "base-db"]

    simulate(scenario, seed=1)


@pytest.mark.parametrize("is_clean", [True, False])
@pytest.mark.parametrize("is_watched", [True, False])
def test_restarted_agent_resumes_sequence_only_for_watching_command(is_watched, is_clean):
    async def scenario(cluster):
        await cluster.start(CHAIN)
        stop = await launch(cluster, "stop", "--all", on="b")
        if not is_watched:
            stop.cancel()
        await cluster["b"].restart_agent() if is_clean else cluster["b"].kill_agent()
        await asyncio.sleep(15)
        if is_watched:
            assert ((await stop).code, running(cluster)) == (0, set())
        else:
            assert running(cluster) == {"base-db", "mid-db"}
            assert "`kage stop --all` did not complete" in await succeed(cluster, "events")

    simulate(scenario, seed=1)


def test_start_of_several_stopped_resources_finishes_after_command_is_killed():
    async def scenario(cluster):
        await cluster.start(
            cluster_toml("ab") + "".join(resource_toml("app", tag, start="3s") for tag in "xy")
        )
        for tag in "xy":
            await succeed(cluster, "stop", tag)
        (await launch(cluster, "start", "app")).cancel()
        await cluster.until(lambda: running(cluster) == {"app-db", "x", "y"}, 20)

    simulate(scenario, seed=1)


def test_concurrent_switchovers_move_hierarchy_once():
    async def scenario(cluster):
        await cluster.start(cluster_toml("ab"))
        results = await asyncio.gather(*(cluster[host].kage("switchover", "--json") for host in "ab"))
        assert any(json.loads(result.stdout)["reached"] for result in results)
        await asyncio.sleep(3)
        assert (order(cluster, "stopped"), cluster.hosts_running("app-db")) == (["app-db"], ["b"])

    simulate(scenario, seed=1)
