"""Tests of the pages about planned moves that end badly, and about a node whose replica is stale."""

import asyncio

import pytest

from agent.core.messages import TrustReplica
from recovery_kits.contract import Holds
from tests.health.incidents.test_incidents import FAILOVER, PAGER, QUIET_S, kage, run
from tests.support.virtual_cluster import cluster_toml, simulate
from tests.support.virtual_cluster.devices import VirtualKit

pytestmark = pytest.mark.slow


async def fail_switchover(cluster):
    cluster["b"].broken.add("app-db")
    assert (await cluster["a"].kage("switchover", "app", "--node", "b")).code == 1


def test_rolled_back_switchover_has_not_failed_over(pager):
    run(fail_switchover)
    assert "resolved: app is back on a after N s; the move to b was rolled back (virtual" in pager.lines[1]


def test_switchover_that_overruns_has_not_failed_over(pager):
    run(lambda cluster: kage(cluster, "switchover app"), cluster_toml(preset="conservative", stop="80s"))
    assert "app is back on b after N s (" in pager.lines[1]


@pytest.mark.parametrize("is_power_cut", [True, False])
@pytest.mark.parametrize("after_s", [2, 6], ids=["stopping", "starting"])
def test_switchover_excuses_a_restart_of_all_agents_but_no_power_cut(pager, after_s, is_power_cut):
    async def scenario(cluster):
        await cluster["a"].kage("switchover", "app", "--timeout", f"{after_s}s")
        assert not cluster["b"].notices("in-service")
        for name in "ab":
            if is_power_cut:
                cluster[name].power_off()
            else:
                await cluster[name].stop_agent()
        await asyncio.sleep(20)
        for name in "ab":
            (cluster[name].boot if is_power_cut else cluster[name].start_agent)()

    run(scenario, cluster_toml(preset="conservative", stop="4s", start="4s"))
    assert pager.states == ["outage/1 open", "outage/1 resolved"] * is_power_cut


def test_failover_that_a_switchover_follows_at_once_has_failed_over(pager):
    async def scenario(cluster):
        cluster["a"].power_off()
        await cluster.until(lambda: cluster["b"].notices("in-service"))
        await kage(cluster, "switchover app --node c")

    run(scenario, cluster_toml("abc"))
    assert "resolved: app failed over from a to b, was then moved, and runs on c" in pager.lines[1]


def test_failover_after_earlier_rollback_has_failed_over(pager):
    async def scenario(cluster):
        await fail_switchover(cluster)
        cluster["b"].broken.clear()
        await kage(cluster, "recover app-db")
        await cluster.until(lambda: "outage/1 resolved" in pager.states)
        await asyncio.sleep(10)
        cluster["a"].power_off()

    run(scenario)
    second = [line for line in pager.lines if line.startswith("outage/2")]
    assert second == [line.replace("outage/1", "outage/2") for line in FAILOVER]


class Mirror:
    """Makes the virtual resources replicated, and lets a test choose the in-sync replicas."""

    def __init__(self, monkeypatch):
        self._kits = {}
        restore = VirtualKit.restore

        async def remember(kit):
            self._kits[kit.tools.node] = kit
            await restore(kit)

        async def hold_replica(kit):
            kit.tools.replicas.found(Holds.WHOLE)
            await asyncio.Event().wait()

        monkeypatch.setattr(VirtualKit, "replicated", True)
        monkeypatch.setattr(VirtualKit, "restore", remember)
        monkeypatch.setattr(VirtualKit, "stand_by", hold_replica)

    async def start(self, cluster, in_sync):
        for name in "ab":
            cluster[name].edit_config(cluster_toml(preset="conservative") + PAGER)
            cluster[name].boot()
        await asyncio.sleep(10)
        trust = TrustReplica(hierarchy="app", node="a", first=True, lose_writes_of=("b",))
        answer = await cluster["a"].call(cluster["a"].agent.command(trust))
        assert answer.accepted, answer
        await cluster.settle()
        await self.agree(cluster, in_sync)
        await asyncio.sleep(5)

    async def agree(self, cluster, nodes):
        await cluster["a"].call(self._kits["a"].tools.replicas.agree(list(nodes)))


async def boot_stale_node_alone(cluster, mirror):
    await mirror.start(cluster, "ab")
    await cluster["b"].shut_down()
    await mirror.agree(cluster, "a")
    await cluster["a"].shut_down()
    cluster["b"].boot()


@pytest.mark.parametrize("story", ["boots alone", "is left alone"])
def test_node_alone_with_stale_replica_pages_after_orderly_shutdown(pager, monkeypatch, story):
    async def scenario(cluster):
        mirror = Mirror(monkeypatch)
        if story == "boots alone":
            await boot_stale_node_alone(cluster, mirror)
        else:
            await mirror.start(cluster, "a")
            await cluster["a"].shut_down()
        await asyncio.sleep(98)
        assert pager.states == ["outage/1 open"]
        assert "; the replica on b fell out of sync)" in pager.lines[0]
        cluster["a"].boot()
        await cluster.until(lambda: not pager.open)
        await mirror.agree(cluster, "ab")
        await asyncio.sleep(QUIET_S)

    simulate(scenario)
    assert pager.states == ["outage/1 open", "outage/1 resolved"]
    assert "on a" in pager.lines[1]


def test_reboot_of_whole_cluster_pages_nobody_if_stale_node_is_up_first(pager, monkeypatch):
    async def scenario(cluster):
        mirror = Mirror(monkeypatch)
        await boot_stale_node_alone(cluster, mirror)
        await asyncio.sleep(75)
        cluster["a"].boot()
        await cluster.settle()
        await asyncio.sleep(120)  # The resync is a part of the planned work.
        await mirror.agree(cluster, "ab")
        await asyncio.sleep(QUIET_S)

    simulate(scenario)
    assert pager.lines == []


def test_stopped_agent_of_serving_owner_pages_nobody_although_standby_is_stale(pager, monkeypatch):
    async def scenario(cluster):
        await Mirror(monkeypatch).start(cluster, "a")
        await cluster["a"].stop_agent()
        await asyncio.sleep(150)
        assert cluster.hosts_running("app-db") == ["a"]

    simulate(scenario)
    assert pager.lines == []
