"""Tests that a drill scheduled by its systemd timer, as described in docs/how-to/test-failover.md, runs and
stores its report.
"""

import json

import pytest

from agent.api.client import AgentClient
from tests.machines.machine import wait_until
from tests.systemd.systemd_container import TIMEOUT_S, SystemdContainer
from tests.systemd.unit_cluster import Cluster, cluster

__all__ = ["cluster"]  # Re-export the fixture.
TIMER, SERVICE = "kagemusha-drill@shop.timer", "kagemusha-drill@shop.service"
TRIGGER_TIMER_SCRIPT = f"""
mkdir -p /etc/systemd/system/{TIMER}.d
printf '[Timer]\\nOnCalendar=\\nOnActiveSec=1s\\n' >/etc/systemd/system/{TIMER}.d/override.conf
systemctl daemon-reload
systemctl enable --now {TIMER}
"""


def is_eligible(seen_by: SystemdContainer, node: str) -> bool:
    (shop,) = AgentClient(seen_by.path("/run/kagemusha/agent.sock")).status().hierarchies
    return shop.nodes[node].eligible


@pytest.mark.cluster
@pytest.mark.timeout(1_200)
def test_scheduled_drill_switches_over_and_back_and_stores_report(cluster: Cluster) -> None:
    node, peer = cluster.boxes["db-01"], cluster.boxes["db-02"]
    assert cluster.wait_agreed() == "db-01"
    wait_until(lambda: is_eligible(node, "db-02"), TIMEOUT_S, "db-02's first checks have ended", 0.2)
    node.run("sh", "-ec", TRIGGER_TIMER_SCRIPT)  # Install a drop-in, as `systemctl edit` does.
    wait_until(
        lambda: node.unit_property(SERVICE, "ExecMainExitTimestamp"), TIMEOUT_S, "the drill has ended", 0.2
    )
    assert node.unit_property(SERVICE, "Result") == "success", node.run(
        "journalctl", "-u", SERVICE, check=False
    )
    (drill,) = json.loads(peer.run("kage", "drill", "reports", "--json"))["drills"]
    (shop,) = drill["hierarchies"]
    assert (drill["event"], drill["node"], shop["reached"], shop["returned"]) == (
        "in-service",
        "db-01",
        True,
        "",
    )
    assert "</svg>" in node.run("cat", drill["picture"])
    assert cluster.wait_agreed() == "db-01"
