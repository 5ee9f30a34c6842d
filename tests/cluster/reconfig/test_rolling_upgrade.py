"""Tests a rolling upgrade from the previous release to this one, and back, while the service runs."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.cluster.cluster import MAX_OUTAGE_S, TIMEOUT_S, Cluster, now_ms
from tests.machines.lab import CONFIG, HIERARCHY, NODES
from tests.machines.settings import overlay
from tests.released.checkout import PREVIOUS_RELEASE

pytestmark = pytest.mark.cluster


@contextmanager
def assert_no_disruption(cluster: Cluster) -> Iterator[None]:
    """Assert that the block causes no client outage, resource action or change of ownership."""
    client = cluster.start_client()
    cluster.wait_served(client)
    mark, before = now_ms(), cluster.mutations()
    yield
    cluster.wait_served(client)
    client.stop()
    assert client.outage_s(mark / 1_000, now_ms() / 1_000) < MAX_OUTAGE_S
    assert cluster.actions(mark) == []
    assert cluster.mutations() == before, "an agent that is stopped and started again touches nothing"
    assert not [
        each for node in NODES for each in cluster.events_since(mark, node, "peer-lost", "ownership-taken")
    ]


def install(cluster: Cluster, release: str | None, *nodes: str) -> None:
    """Install `release` (None for this checkout) on each node in turn, while the service runs on db-01."""
    for node in nodes:
        cluster.install(node, release)
        cluster.agents[node].start()
        cluster.wait_connected()
        cluster.wait_in_service("db-01")
        cluster.wait_eligible("db-02")


def versions(cluster: Cluster) -> dict[str, str]:
    """Return the version that each node's agent reports."""
    return {node: cluster.status(node).version for node in NODES}


def warnings(cluster: Cluster) -> list[str]:
    """Return the status warnings of both nodes, except those about the watchdog."""
    return [each for node in NODES for each in cluster.status(node).warnings if "watchdog" not in each]


def switch_over(cluster: Cluster, to: str, requested_on: str) -> None:
    """Request a switchover to `to` on the node `requested_on`, and wait until both nodes report the owner."""
    cluster.wait_eligible(to)
    cluster.kage(requested_on, "in-service", HIERARCHY, "--node", to)
    cluster.wait_in_service(to)
    cluster.wait_until(
        lambda: {cluster.hierarchy(node).owner for node in NODES} == {to}, TIMEOUT_S, f"both know of {to}"
    )


def cut_power(cluster: Cluster, node: str, other: str) -> None:
    """Power `node` off, wait for `other` to take over, then restart `node` and wait until it is eligible."""
    cluster.power_off(node)
    cluster.wait_in_service(other)
    assert cluster.routes_lead_to(other)
    cluster.start(node)
    cluster.wait_connected()
    cluster.wait_eligible(node)
    # A lone owner holds the arbiter's vote for `arbiter_silence`, which would delay the next takeover.
    cluster.wait_until(
        lambda: not any(record.get("long") for record in cluster.cloud.arbiter_records()),
        TIMEOUT_S,
        "the owner has given back the extended lease",
    )


def check_peer_rpc(cluster: Cluster, node: str) -> None:
    """Run the commands for which the agent of `node` needs a response from its peer."""
    assert {event["node"] for event in cluster.kage(node, "events")} == set(NODES)
    explanations = cluster.api(node).explain(HIERARCHY)
    assert {explanation.node for explanation in explanations if explanation.reason} == set(NODES)
    assert cluster.kage(node, "tasks")["silent"] == {}
    assert cluster.kage(node, "drill", "reports")["silent"] == {}
    (readiness,) = cluster.api(node).ready()
    assert [standby.compared_with for standby in readiness.standbys] == ["db-01"]
    cluster.kage(node, "plan", "node-lost", "db-01")  # Fails without the peer's snapshot.


def apply_change(cluster: Cluster, node: str, failure_timeout: str) -> None:
    """Apply a configuration change on `node`, and check that both nodes activate it."""
    key = f"hierarchy.{HIERARCHY}.failure_timeout"
    text = overlay(cluster.kage(node, "config", "show")["text"], {key: failure_timeout})
    cluster.write_config(text, node)
    cluster.kage(node, "config", "apply", CONFIG)
    assert {cluster.kage(peer, "config", "show")["text"] for peer in NODES} == {text}


def test_rolling_upgrade_in_either_order_keeps_service_running(dark: Cluster) -> None:
    release = PREVIOUS_RELEASE
    for node in NODES:
        dark.install(node, release)
    dark.start()
    dark.begin_on("db-01")
    dark.wait_connected()
    with assert_no_disruption(dark):
        install(dark, None, "db-02")

    told = versions(dark)
    assert told["db-01"] == f"0+{release}" != told["db-02"]
    assert dark.peer("db-02").version == told["db-01"]
    dark.wait_until(lambda: not warnings(dark), TIMEOUT_S, "neither takes the other's file for another one")
    for node, failure_timeout in (("db-01", "21min"), ("db-02", "22min")):
        check_peer_rpc(dark, node)
        apply_change(dark, node, failure_timeout)
    assert dark.events("db-02", "peer-unsupported") == []
    assert "unreadable" not in dark.status("db-01").counters.dropped
    for to, asked_at in (("db-02", "db-02"), ("db-01", "db-01"), ("db-02", "db-01"), ("db-01", "db-02")):
        switch_over(dark, to, asked_at)
    cut_power(dark, "db-01", "db-02")
    cut_power(dark, "db-02", "db-01")

    with assert_no_disruption(dark):
        install(dark, None, "db-01")
        assert f"0+{release}" not in versions(dark).values()
        install(dark, release, "db-02", "db-01")  # An upgrade can be rolled back.
        install(dark, None, "db-01", "db-02")
    assert f"0+{release}" not in versions(dark).values()
    switch_over(dark, "db-02", requested_on="db-01")
