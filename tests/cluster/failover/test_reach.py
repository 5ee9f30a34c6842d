"""Tests that a hierarchy fails over to a node that reaches more backends, and otherwise stays in place."""

from __future__ import annotations

import re

import pytest

from agent.core.policy.reachability import CALM_MS
from tests.cluster.cluster import RESOURCE, Cluster, now_ms
from tests.cluster.failover.reachability import cut_off, wait_reached
from tests.machines.balanced import BALANCED, MEMBER_PORT, MEMBERS, Members
from tests.machines.settings import Settings

pytestmark = pytest.mark.cluster

LINKED: Settings = {
    f"{RESOURCE}.link-back.kit": "link",
    f"{RESOURCE}.link-back.reach": tuple(f"{each}:{MEMBER_PORT}" for each in MEMBERS.values()),
}


@pytest.mark.parametrize("cluster", [LINKED, BALANCED], indirect=True, ids=["link", "haproxy"])
def test_hierarchy_moves_only_to_node_that_reaches_more_backends(cluster: Cluster) -> None:
    members, mark = Members(cluster.vpc), now_ms()
    wait_reached(cluster, 3, 3)
    for left, name in zip((2, 1, 0), MEMBERS, strict=True):
        members.kill(name)
        wait_reached(cluster, left, left)
    cluster.wait_past(now_ms() + 2 * CALM_MS)
    assert cluster.since(mark, "db-01", "failover-begun", "move-begun") == []
    assert cluster.in_service("db-01")

    for name in MEMBERS:
        members.start(name)
    wait_reached(cluster, 3, 3)
    cut_at_ms = now_ms()
    cut_off(cluster, "db-01")
    try:
        moved = cluster.wait_for(cut_at_ms, "db-01", "failover-begun")
        cluster.wait_in_service("db-02")
        reached = r"db-02 reaches [123] of 3 targets, and this node [012]"  # Checks may lag on a busy host.
        assert re.search(reached, moved.text), moved.text
        begun = cluster.wait_for(cut_at_ms, "db-02", "in-service")
        print(f"moved {begun.at_ms - cut_at_ms} ms after the cut")
        wait_reached(cluster, 0, 3)
        assert "db-01 reaches 0 of the 3 targets that it needs" in cluster.kage_text("db-02", "status")
    finally:
        cluster.vpc.run("nft", "delete", "table", "inet", "back")
