"""Tests the cluster's response to comm path failures, network partitions and a removed virtual IP address."""

import re
from pathlib import Path
from statistics import median

import pytest

from agent.api.reports import EventView
from tests.cluster.cluster import TIMEOUT_S, Cluster, now_ms
from tests.machines.client import now_s
from tests.machines.lab import HIERARCHY, WITHOUT_QUORUM
from tests.machines.network import Fault
from tests.support.capabilities import ROOT, installed, require

pytestmark = pytest.mark.cluster

MOVES = ("peer-lost", "ownership-sought", "failover-begun", "move-begun")
NETWORKD = Path("/lib/systemd/systemd-networkd")
FIRST_DOWN = {"eni-0": "down", "eni-1": "up"}


def test_one_failed_comm_path_causes_warning_but_no_failover(cluster: Cluster) -> None:
    mark = now_ms()
    cluster.network.cut("db-02", "eth1")
    for node in cluster.nodes:
        cluster.wait_for_event(mark, node, "path-down")
        assert cluster.peer(node).comm == "warning"
        assert cluster.path_states(node) == {"eni-0": "up", "eni-1": "down"}
    cluster.wait_heartbeats("db-02", 20)
    assert "warning" in cluster.kage_text("db-01", "nodes")
    assert not [event for node in cluster.nodes for event in cluster.events_since(mark, node, *MOVES)]

    cluster.network.heal()
    cluster.wait_connected()
    assert cluster.in_service("db-01")


@pytest.mark.parametrize("direction", ["from", "to"])
def test_one_way_comm_path_is_down_for_both_nodes(cluster: Cluster, direction: str) -> None:
    mark = now_ms()
    cluster.network.set_faults(Fault("db-02", "eth0", "from" if direction == "from" else "to"))
    for node in cluster.nodes:
        cluster.wait_for_event(mark, node, "path-down")
        assert cluster.path_states(node) == FIRST_DOWN
    cluster.wait_heartbeats("db-01", 20)
    assert [cluster.path_states(node) for node in cluster.nodes] == [FIRST_DOWN, FIRST_DOWN]
    assert not [event for node in cluster.nodes for event in cluster.events_since(mark, node, *MOVES)]

    cluster.network.heal()
    cluster.wait_connected()


def test_heavy_packet_loss_on_both_paths_causes_no_failover(cluster: Cluster) -> None:
    mark = now_ms()
    cluster.network.set_faults(
        *(Fault("db-02", device, "both", loss_percent=30) for device in ("eth0", "eth1"))
    )
    for node in cluster.nodes:
        cluster.wait_heartbeats(node, 40)
        cluster.wait_until(  # Loss is measured over 100 heartbeats, most from before the fault.
            lambda node=node: any((path.loss_percent or 0) > 10 for path in cluster.peer(node).paths),
            TIMEOUT_S,
            "people can see the loss",
        )
    assert not [event for node in cluster.nodes for event in cluster.events_since(mark, node, *MOVES)]

    cluster.network.heal()
    cluster.wait_connected()
    assert cluster.in_service("db-01")


@pytest.mark.parametrize("cluster", [WITHOUT_QUORUM], indirect=True)
def test_split_brain_without_quorum_resolves_to_newer_owner(
    cluster: Cluster,
) -> None:
    mark = now_ms()
    cluster.network.cut("db-01")
    cluster.wait_in_service("db-02")
    assert cluster.in_service("db-01"), "quorum = none: nobody told db-01 to stop"

    cluster.network.heal()
    cluster.wait_for_event(mark, "db-01", "ownership-lost")
    cluster.wait_down("db-01")
    cluster.wait_connected()
    # db-01 may repair the routes before it reconnects to db-02. The next check on db-02 corrects them.
    cluster.wait_until(lambda: cluster.routes_lead_to("db-02"), TIMEOUT_S, "the routes lead to db-02")
    cluster.wait_in_service("db-02")
    assert [cluster.hierarchy(node).owner for node in cluster.nodes] == ["db-02", "db-02"]
    assert not cluster.holds_address("db-01")
    assert not cluster.events_since(mark, "db-02", "ownership-lost", "out-of-service")


@pytest.mark.parametrize("cluster", [WITHOUT_QUORUM], indirect=True)
@pytest.mark.parametrize("direction", ["from", "to"])
def test_one_way_partition_makes_both_nodes_declare_peer_lost(cluster: Cluster, direction: str) -> None:
    mark = now_ms()
    cluster.network.set_faults(
        *(Fault("db-02", each, "from" if direction == "from" else "to") for each in ("eth0", "eth1"))
    )
    for node, other in (("db-01", "db-02"), ("db-02", "db-01")):
        cluster.wait_for_event(mark, node, "peer-lost", peer=other)
    cluster.wait_until(lambda: cluster.hierarchy("db-02").owner == "db-02", TIMEOUT_S, "db-02 takes it over")

    cluster.network.heal()
    cluster.wait_connected()
    cluster.wait_in_service("db-02")
    cluster.wait_down("db-01")
    assert {cluster.hierarchy(node, HIERARCHY).owner for node in cluster.nodes} == {"db-02"}


REMOVE_ADDRESS_COMMAND = "ip address del 10.1.0.10/32 dev eth0"
# Starts systemd-networkd, which removes foreign addresses at every start. The script fakes the udev data that
# networkd waits for, and configures networkd to keep the test's routes.
START_NETWORKD_SCRIPT = r"""
mount -t tmpfs none /run
mkdir -p /run/udev/data /run/systemd/network /run/systemd/networkd.conf.d
echo I:1 >"/run/udev/data/n$(cat /sys/class/net/eth0/ifindex)"
printf '[Network]\nManageForeignRoutes=no\n' >/run/systemd/networkd.conf.d/test.conf
{
    printf '[Match]\nName=eth0\n[Network]\n'
    ip -4 -oneline address show dev eth0 | sed -n '/ 10.1.0.10/!s/.* inet \([^ ]*\) .*/Address=\1/p'
} >/run/systemd/network/eth0.network
exec /lib/systemd/systemd-networkd
"""


@pytest.mark.parametrize(
    ("taken", "by"),
    # ip may already have exited.
    [(REMOVE_ADDRESS_COMMAND, "(ip|an unknown process)"), (START_NETWORKD_SCRIPT, "systemd-network")],
    ids=["ip", "networkd"],
)
def test_removed_virtual_address_is_restored_within_one_second(cluster: Cluster, taken: str, by: str) -> None:
    if taken == START_NETWORKD_SCRIPT:
        require(ROOT, installed(NETWORKD))
    mark, waits = now_ms(), list[float]()

    def back() -> list[EventView]:
        return [
            each for each in cluster.events_since(mark, "db-01", "resource-recovered") if each.tag == "ip-vip"
        ]

    client = cluster.start_client()
    for _ in range(5):
        cluster.wait_served(client)
        taken_s = now_s()
        taker = cluster.machines["db-01"].spawn(
            "unshare", "--mount", "sh", "-euc", taken, log="db-01.taker.log"
        )
        cluster.wait_until(lambda: len(back()) > len(waits), TIMEOUT_S, "each time is told")
        cluster.wait_served(client)
        taker.stop()
        waits.append(client.outage_s(taken_s, now_s()))
    client.stop()
    assert len(back()) == len(waits)
    assert all(
        re.search(rf"{by} .*removed 10.1.0.10/32 from eth0; the address has been added again", each.text)
        for each in back()
    )
    assert median(waits) < 1.0, waits  # The address returns without waiting for the next check.
    assert not [event for node in cluster.nodes for event in cluster.events_since(mark, node, *MOVES)]
