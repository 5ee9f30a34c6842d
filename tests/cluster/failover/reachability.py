"""Helpers that cut a node off and wait for its reachability report."""

from __future__ import annotations

from tests.cluster.cluster import WITHIN_S, Cluster
from tests.machines.balanced import MEMBER_PORT
from tests.machines.lab import NODES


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
