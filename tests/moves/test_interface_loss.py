"""Tests a `link` with a `comm_path` on a virtual cluster whose nodes have two interfaces."""

import asyncio
from unittest.mock import Mock

import pytest

from recovery_kits.contract import Check
from recovery_kits.link import LinkKit
from tests.cli.operate.test_daily_commands import succeed
from tests.moves.test_move_returns import probes, starts, visit  # noqa: F401
from tests.support.virtual_cluster import cluster_toml, simulate

pytestmark = pytest.mark.slow

LINK = '[hierarchy.app.resource.app-link]\nkit = "link"\ncomm_path = "net1"\nreach = ["10.0.9.9:443"]\n'


@pytest.fixture(autouse=True)
def outside(monkeypatch):
    """Provide the link's target, which answers every node that is not in `blocked`."""
    outside = Mock(blocked="")

    async def reach(kit):
        outside.connect()
        return {"10.0.9.9:443": kit.tools.node not in outside.blocked}

    monkeypatch.setattr(LinkKit, "reach", reach)
    return outside


async def start(cluster):
    await cluster.start(cluster_toml("ab", paths=2) + LINK)
    await visit(cluster, "")


def cut_first_path(cluster):
    cluster.network.configure(cut_prefixes=("10.0.1.",))


def test_each_loss_of_the_owners_interface_causes_a_failover(outside, probes):  # noqa: F811
    async def scenario(cluster):
        await start(cluster)
        for owner, standby in ("ab", "ba", "ab"):
            outside.blocked = owner
            cut_first_path(cluster)
            await cluster.until(lambda: cluster.happened("stopped"))
            probes[owner] = Check.failed("timed out")
            await asyncio.sleep(25)
            assert starts(cluster) == standby
            assert not cluster[owner].notices("client-path-failed")
            assert not cluster.happened("fenced")
            probes.clear()
            cluster.network.heal()
            await visit(cluster, "")

    simulate(scenario, seed=1)


def test_nothing_moves_unless_only_the_owner_loses_both_path_and_targets(outside):
    async def scenario(cluster):
        await start(cluster)
        outside.blocked = "a"
        outside.connect.reset_mock()
        await asyncio.sleep(15)
        assert not outside.connect.called
        cut_first_path(cluster)
        for blocked in ("", "ab", "b"):
            outside.blocked = blocked
            await asyncio.sleep(15)
        assert not cluster.happened("stopped")
        assert not cluster["a"].notices("resource-unknown")

    simulate(scenario, seed=1)


@pytest.mark.parametrize("cause", ["switchover", "resource", "node"])
def test_standby_without_targets_still_takes_over(outside, cause):
    async def scenario(cluster):
        await start(cluster)
        if cause == "switchover":
            await succeed(cluster, "switchover")
        elif cause == "resource":
            cluster["a"].broken.add("app-db")
        else:
            cluster["a"].power_off()
        await cluster.until(lambda: cluster.hosts_running("app-db") == ["b"])
        await asyncio.sleep(10)
        assert starts(cluster) == "b"

    outside.blocked = "b"
    simulate(scenario, seed=1)
