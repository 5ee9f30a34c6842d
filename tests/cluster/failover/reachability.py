"""Helpers that cut a node off from the backends and wait for the nodes' reachability reports."""

from tests.cluster.cluster import TIMEOUT_S, Cluster
from tests.machines.lab import NODES
from tests.machines.load_balancers import BACKEND_PORT


def wait_reached(cluster: Cluster, *counts: int) -> None:
    """Wait until both nodes report that db-01 and db-02 reach the given numbers of backends, respectively."""

    def is_reported() -> bool:
        views = [cluster.hierarchy(by).nodes[node].reach for by in NODES for node in NODES]
        return [view.reached if view is not None else None for view in views] == [*counts, *counts]

    cluster.wait_until(is_reported, TIMEOUT_S, f"{NODES} reach {counts}")


def cut_off(cluster: Cluster, node: str) -> None:
    """Drop the packets from `node` to the backends. Traffic with peers and clients is not affected."""
    seen_by = next(name for name in NODES if name != node)
    own = ", ".join(path.remote for path in cluster.peer(seen_by).paths)
    rule = f"ip saddr {{ {own} }} tcp dport {BACKEND_PORT} drop"
    chain = f"type filter hook input priority 0\n{rule}"
    cluster.vpc.run("nft", "-f", "-", stdin=f"table inet back {{\nchain in {{\n{chain}\n}}\n}}\n")
