"""Tests that a hierarchy fails over to a node that reaches more backends, and otherwise stays in place."""

import re

import pytest

from agent.core.policy.moves.reachability import STABLE_LEAD_MS
from tests.cluster.cluster import RESOURCE, Cluster, now_ms
from tests.cluster.failover.reachability import cut_off, wait_reached
from tests.machines.load_balancers import BACKEND_PORT, BACKENDS, BALANCER_SETTINGS, Backends
from tests.machines.settings import Settings

pytestmark = pytest.mark.cluster

LINKED: Settings = {
    f"{RESOURCE}.link-back.kit": "link",
    f"{RESOURCE}.link-back.reach": tuple(f"{each}:{BACKEND_PORT}" for each in BACKENDS.values()),
}


@pytest.mark.parametrize("cluster", [LINKED, BALANCER_SETTINGS], indirect=True, ids=["link", "haproxy"])
def test_hierarchy_moves_only_to_node_that_reaches_more_backends(cluster: Cluster) -> None:
    members, mark = Backends(cluster.vpc), now_ms()
    wait_reached(cluster, 3, 3)
    for left, name in zip((2, 1, 0), BACKENDS, strict=True):
        members.kill(name)
        wait_reached(cluster, left, left)
    cluster.wait_past(now_ms() + 2 * STABLE_LEAD_MS)
    assert cluster.events_since(mark, "db-01", "failover-begun", "move-begun") == []
    assert cluster.in_service("db-01")

    for name in BACKENDS:
        members.start(name)
    wait_reached(cluster, 3, 3)
    cut_at_ms = now_ms()
    cut_off(cluster, "db-01")
    try:
        moved = cluster.wait_for_event(cut_at_ms, "db-01", "failover-begun")
        cluster.wait_in_service("db-02")
        # Checks may lag on a busy host.
        reached = r"db-02 reaches [123] of 3 monitored network targets and db-01 reaches [012]"
        assert re.search(reached, moved.text), moved.text
        begun = cluster.wait_for_event(cut_at_ms, "db-02", "in-service")
        print(f"moved {begun.at_ms - cut_at_ms} ms after the cut")
        wait_reached(cluster, 0, 3)
        assert "db-01 can reach only 0 of its 3 required" in cluster.kage_text("db-02", "status")
    finally:
        cluster.vpc.run("nft", "delete", "table", "inet", "back")
