"""Tests that services keep running while their agents crash, stop and restart."""

import signal

import pytest

from tests.cluster.cluster import LONG_DEAD_AFTER, TIMEOUT_S, Cluster, now_ms
from tests.machines.lab import HIERARCHY, NODES

pytestmark = pytest.mark.cluster


@pytest.mark.parametrize("cluster", [LONG_DEAD_AFTER], indirect=True)
def test_owner_agent_crash_causes_no_peer_loss_or_resource_action(
    cluster: Cluster,
) -> None:
    mark, before = now_ms(), cluster.mutations()
    term = cluster.hierarchy("db-01").term
    pid = cluster.agents["db-01"].pid()
    cluster.agents["db-01"].signal(signal.SIGKILL)
    cluster.wait_until(lambda: cluster.agents["db-01"].pid() != pid, TIMEOUT_S, "the agent is started again")
    cluster.wait_for_event(mark, "db-01", "adopted")
    cluster.wait_connected()
    cluster.wait_heartbeats("db-02", 10)
    cluster.wait_checked("db-01")

    assert not cluster.events_since(mark, "db-02", "peer-lost", "path-down", "ownership-sought")
    assert cluster.mutations() == before
    assert cluster.in_service("db-01")
    assert cluster.hierarchy("db-02").term == cluster.hierarchy("db-01").term == term


def test_stopping_owner_agent_leaves_applications_running(
    cluster: Cluster,
) -> None:
    client = cluster.start_client()
    cluster.wait_served(client)
    mark, before = now_ms(), cluster.mutations()
    cluster.agents["db-01"].stop()
    cluster.wait_for_event(mark, "db-02", "peer-left", peer="db-01")
    cluster.wait_served(client, for_s=4.0)  # Twice as long as `dead_after`.
    assert not cluster.events_since(mark, "db-02", "peer-lost", "ownership-sought")

    cluster.agents["db-01"].start()
    cluster.wait_for_event(mark, "db-01", "adopted")
    cluster.wait_in_service("db-01")
    cluster.wait_served(client)
    client.stop()
    assert cluster.mutations() == before
    cluster.wait_connected()
    assert not cluster.events_since(mark, "db-02", "ownership-sought")


def test_held_hierarchy_stays_out_of_service_after_all_agents_restart(cluster: Cluster) -> None:
    cluster.kage("db-02", "out-of-service", HIERARCHY)
    cluster.wait_until(
        lambda: all(cluster.hierarchy(node).held for node in NODES), TIMEOUT_S, "both nodes know it is held"
    )
    for node in NODES:
        cluster.agents[node].stop()
    mark, before = now_ms(), cluster.mutations()
    for node in NODES:
        cluster.agents[node].start()
    cluster.wait_connected()
    for node in NODES:
        cluster.wait_heartbeats(node, 40)
        cluster.wait_down(node)  # The node's initial checks may outlast those heartbeats.
        assert cluster.hierarchy(node).held
        assert cluster.states(node) == {"OSU"}
        assert not cluster.events_since(mark, node, "ownership-sought")
    assert cluster.mutations() == before

    cluster.kage("db-02", "in-service", HIERARCHY)
    assert cluster.in_service("db-01")


def test_forked_agent_runs_in_namespaces_of_its_node(cluster: Cluster) -> None:
    machine, pid = cluster.machines["db-01"], cluster.agents["db-01"].pid()
    for kind in ("ipc", "mnt", "net", "pid", "user", "uts"):
        inits, agents = machine.run("readlink", f"/proc/1/ns/{kind}", f"/proc/{pid}/ns/{kind}").split()
        assert agents == inits
