"""Tests a switchover to a node whose firewall rejects the clients, although its local checks pass."""

import pytest

from tests.cluster.cluster import RESOURCE, TIMEOUT_S, Cluster
from tests.machines.lab import HIERARCHY
from tests.machines.machine import CommandFailedError
from tests.machines.reference import PORT, VIRTUAL_ADDRESS

pytestmark = pytest.mark.cluster

CHECKED = {f"{RESOURCE}.cyde_5_0.health-check": {"check": "tcp", "port": PORT}}
FIREWALL = (
    "add table inet host; add chain inet host input { type filter hook input priority 0; }; "
    f"add rule inet host input iif != lo tcp dport {PORT} drop"
)


def paths(cluster: Cluster, node: str) -> dict[str, str]:
    return {path.node: path.state for path in cluster.hierarchy(node).client_paths}


@pytest.fixture
def cluster():
    """Provide a cluster of its own, whose nodes' subnets also route the virtual address."""
    with Cluster(CHECKED) as cluster:
        cluster.cloud.route_local_traffic(cluster.vpc, VIRTUAL_ADDRESS)
        yield cluster


def test_switchover_behind_firewall_fails_and_way_back_succeeds(cluster: Cluster) -> None:
    working = {"db-01": "ok", "db-02": "ok"}
    cluster.start("db-01", "db-02")
    cluster.wait_in_service("db-01")
    cluster.wait_until(lambda: paths(cluster, "db-01") == working, TIMEOUT_S, "both nodes reach the address")
    cluster.wait_eligible("db-02")
    cluster.machines["db-02"].run("nft", FIREWALL)
    with pytest.raises(CommandFailedError, match=f"does not answer db-01 at {VIRTUAL_ADDRESS}:{PORT}"):
        # No return follows a forced move, so the service stays behind the firewall.
        cluster.kage_text("db-01", "switchover", HIERARCHY, "--node", "db-02", "--force")
    assert paths(cluster, "db-01") == {"db-02": "ok", "db-01": "failed"}
    assert {cluster.kage(node, "status")["health"]["state"] for node in cluster.nodes} == {"down"}
    assert cluster.in_service("db-02")
    assert cluster.kage("db-01", "switchover", HIERARCHY)["reached"]
    assert paths(cluster, "db-01") == working
    with pytest.raises(CommandFailedError):
        cluster.kage_text("db-01", "ready")
    assert "cleared the failed trial of db-02" in cluster.kage_text(
        "db-01", "recover", "cyde_5_0", "--no-wait"
    )


@pytest.mark.long
def test_switchover_behind_new_firewall_returns(cluster: Cluster) -> None:
    working = {"db-01": "ok", "db-02": "ok"}
    cluster.start("db-01", "db-02")
    cluster.wait_in_service("db-01")
    cluster.wait_until(lambda: paths(cluster, "db-01") == working, TIMEOUT_S, "both nodes reach the address")
    for node in ("db-02", "db-01"):
        cluster.wait_eligible(node)
        assert cluster.kage("db-01", "switchover", HIERARCHY, "--node", node)["reached"]
    cluster.wait_eligible("db-02")
    cluster.machines["db-02"].run("nft", FIREWALL)
    with pytest.raises(CommandFailedError, match="has returned to db-01"):
        cluster.kage_text("db-01", "switchover", HIERARCHY, "--node", "db-02")
    assert cluster.in_service("db-01")
    assert paths(cluster, "db-01") == working
