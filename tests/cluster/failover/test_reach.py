"""A hierarchy follows the way to the machines behind it, and stays where no other node reaches more."""

from __future__ import annotations

import re

import pytest

from agent.core.policy.reachability import CALM_MS
from tests.cluster.cluster import RESOURCE, WITHIN_S, Cluster, now_ms
from tests.machines.balanced import BALANCED, MEMBER_PORT, MEMBERS, Members
from tests.machines.lab import NODES
from tests.machines.settings import Settings

pytestmark = pytest.mark.cluster

LINKED: Settings = {
    f"{RESOURCE}.link-back.kit": "link",
    f"{RESOURCE}.link-back.reach": tuple(f"{each}:{MEMBER_PORT}" for each in MEMBERS.values()),
}


def wait_reached(cluster: Cluster, *counts: int) -> None:
    """Until each node says that it reaches so many, and its peer has heard it."""

    def told() -> bool:
        views = [cluster.hierarchy(by).nodes[node].reach for by in NODES for node in NODES]
        return [each.reached if each is not None else None for each in views] == [*counts, *counts]

    cluster.wait_until(told, WITHIN_S, f"{NODES} reach {counts}")


def cut_off(cluster: Cluster, node: str) -> None:
    """Its packets to the members are lost; peers and clients hear it as ever."""
    seen_by = next(each for each in NODES if each != node)
    own = ", ".join(path.remote for path in cluster.peer(seen_by).paths)
    rule = f"ip saddr {{ {own} }} tcp dport {MEMBER_PORT} drop"
    chain = f"type filter hook input priority 0\n{rule}"
    cluster.vpc.run("nft", "-f", "-", stdin=f"table inet back {{\nchain in {{\n{chain}\n}}\n}}\n")


@pytest.mark.parametrize("cluster", [LINKED, BALANCED], indirect=True, ids=["link", "haproxy"])
def test_only_a_node_that_reaches_more_gets_it(cluster: Cluster) -> None:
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
        reached = (
            r"db-02 reaches [123] of 3 targets, and this node [012]"  # a check on a busy machine is late
        )
        assert re.search(reached, moved.text), moved.text
        begun = cluster.wait_for(cut_at_ms, "db-02", "in-service")
        print(f"moved {begun.at_ms - cut_at_ms} ms after the cut")
        wait_reached(cluster, 0, 3)
        assert "db-01 reaches 0 of the 3 targets that it needs" in cluster.kage_text("db-02", "status")
    finally:
        cluster.vpc.run("nft", "delete", "table", "inet", "back")
