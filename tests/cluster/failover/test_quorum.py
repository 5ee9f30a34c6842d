"""Tests quorum with two nodes and an arbiter under network partitions and arbiter outages.

At most one node may run the hierarchy, and one must run it whenever a majority is available.
"""

import os
from collections.abc import Callable

import pytest

from agent.core.effects import Kind
from tests.aws_server import Rule
from tests.cluster.cluster import (
    GRANT_MS,
    LONG_DEAD_AFTER,
    LONG_DEAD_AFTER_MS,
    MARGIN_MS,
    MAX_OUTAGE_S,
    TAGS,
    TIMEOUT_S,
    Cluster,
    now_ms,
)
from tests.machines.lab import HIERARCHY, NODES
from tests.support.messages import english

pytestmark = [pytest.mark.start_first, pytest.mark.cluster]

MOVES = ("ownership-taken", "ownership-lost", "ownership-released", "move-begun", "failover-begun")
FAILED = Rule(operation="dynamodb:*", fault="error", status=500, code="InternalServerError")
HANGS = Rule(operation="dynamodb:*", fault="hang")
ARBITER_OUTAGE_S = float(os.environ.get("KAGE_AWAY_S", "30"))
STOP_MS = 4_000
STOP = {"cluster.on_authority_lost": "stop", "cluster.stop_timeout": f"{STOP_MS}ms"}
FAST = {  # The "fast" preset, with a larger margin for the pauses of a busy host.
    "cluster.heartbeat_interval": "37ms",
    "cluster.dead_after": "300ms",
    "cluster.takeover_margin": "2s",
}
Record = Callable[[str, object], None]


def test_partition_with_reachable_arbiter_keeps_service_on_owner(cluster: Cluster) -> None:
    client = cluster.start_client()
    cluster.wait_served(client)
    mark, before = now_ms(), cluster.mutations()
    cluster.wait_arbiter_idle()
    written = len(cluster.arbiter_writes())
    cluster.network.partition(*NODES)
    for node, other in (("db-01", "db-02"), ("db-02", "db-01")):
        cluster.wait_for_event(mark, node, "peer-lost", peer=other)
    cluster.wait_served(client, for_s=4 * GRANT_MS / 1_000)

    assert client.outage_s(mark / 1_000, now_ms() / 1_000) < MAX_OUTAGE_S
    assert cluster.actions(mark) == []
    assert cluster.mutations() == before
    assert cluster.in_service("db-01")
    assert not [each for node in NODES for each in cluster.events_since(mark, node, *MOVES, "fencing-myself")]
    assert len(cluster.arbiter_writes()) > written, "which is why db-01 may go on"
    owner, other = (cluster.kage_text(node, "status", HIERARCHY) for node in NODES)
    assert f"{HIERARCHY}  {english('headline.in-service', node='db-01')}" in owner
    assert f"without a standby, because {english('finding.nodes-lost', nodes='db-02')}" in owner
    assert f"{HIERARCHY}  {english('headline.silent', node='db-01')}" in other
    assert "dead, lost" in other

    cluster.network.heal()
    cluster.wait_connected()
    cluster.wait_arbiter_idle()
    cluster.wait_eligible("db-02")
    client.stop()
    assert cluster.mutations() == before
    assert cluster.in_service("db-01")
    assert {cluster.hierarchy(node).owner for node in NODES} == {"db-01"}


def test_isolated_owner_self_fences_before_peer_starts_service(
    cluster: Cluster, record_property: Record
) -> None:
    client = cluster.start_client()
    cluster.wait_served(client)
    cluster.start_pulse("db-01")
    mark = now_ms()
    cluster.network.cut("db-01")
    cluster.wait_in_service("db-02")
    cluster.wait_served(client)
    client.stop()

    _assert_fenced_before_takeover(cluster, mark)
    assert cluster.routes_lead_to("db-02")
    record_property("outage_s", round(client.outage_s(mark / 1_000, now_ms() / 1_000), 3))


# Right after a restart, the agent's checks of the account keep the mock too busy for a short lease.
@pytest.mark.parametrize("cluster", [LONG_DEAD_AFTER], ids=["long lease"], indirect=True)
def test_owner_partitioned_right_after_switchover_keeps_service(cluster: Cluster) -> None:
    cluster.power_off("db-01")
    cluster.wait_in_service("db-02")
    cluster.start("db-01")
    cluster.wait_connected()
    cluster.wait_eligible("db-01")
    cluster.kage("db-02", "in-service", HIERARCHY, "--node", "db-01")
    mark = now_ms()
    cluster.network.partition(*NODES)
    cluster.wait_past(mark + 3 * LONG_DEAD_AFTER_MS)
    assert cluster.in_service("db-01"), "db-02, whose vote the arbiter held, had voted for db-01 since"
    assert not cluster.events_since(mark, "db-02", "ownership-taken")


def _lacks_votes(cluster: Cluster, node: str) -> bool:
    waits = cluster.hierarchy(node).nodes[node].waits
    return waits is not None and waits.reason == "votes"


def test_takeover_soon_after_healed_partition_succeeds_at_first_attempt(cluster: Cluster) -> None:
    cluster.wait_arbiter_idle()  # Just after the start, the mock is busy, and the owner will need it at once.
    cluster.network.partition(*NODES)
    cluster.wait_until(lambda: _lacks_votes(cluster, "db-02"), TIMEOUT_S, "db-02 finds no majority")
    cluster.network.heal()
    cluster.wait_connected()
    cluster.wait_eligible("db-02")
    # db-02 polls the arbiter until the record stops changing.
    cluster.wait_past(now_ms() + 3 * (GRANT_MS + MARGIN_MS))
    mark = now_ms()
    cluster.power_off("db-01")
    cluster.wait_in_service("db-02")
    lost, taken = (cluster.events_since(mark, "db-02", kind)[0] for kind in ("peer-lost", "ownership-taken"))
    assert taken.at_ms - lost.at_ms < GRANT_MS, (
        "it didn't wait until the arbiter's record had rested once more"
    )
    assert not cluster.events_since(mark, "db-02", "ownership-denied")


def test_long_arbiter_outage_raises_alarm_without_affecting_service(cluster: Cluster) -> None:
    mark, before = now_ms(), cluster.mutations()
    cluster.cloud.set_faults(FAILED)
    for node in NODES:
        alarm = cluster.wait_for_event(
            mark, node, Kind.ARBITER_TROUBLE.value, within_s=TIMEOUT_S + ARBITER_OUTAGE_S
        )
        assert alarm.severity == "alarm"
    cluster.wait_past(mark + round(ARBITER_OUTAGE_S * 1_000))
    cluster.cloud.set_faults(HANGS)
    cluster.wait_heartbeats("db-01", 50)
    told = [
        each
        for node in NODES
        for each in cluster.events_since(mark, node)
        if each.severity != "info" and each.kind != Kind.PAUSED.value  # Agents may pause on a busy host.
    ]
    assert {each.kind for each in told} == {Kind.ARBITER_TROUBLE.value}
    assert len(told) == 2, "each node says so once"
    assert cluster.mutations() == before
    assert cluster.in_service("db-01")
    said = {each.id: each.values for each in cluster.hierarchy("db-01").verdict.why}
    assert said["no-arbiter"] == {"node": "db-02"}

    answer = cluster.kage("db-02", "in-service", HIERARCHY, "--node", "db-02")
    assert answer["reached"], answer
    assert cluster.in_service("db-02")

    cluster.cloud.set_faults()
    for node in NODES:
        cluster.wait_for_event(mark, node, Kind.ARBITER_MENDED.value)


def _lease_remaining_ms(cluster: Cluster) -> int:
    authority = cluster.hierarchy("db-01").authority
    return (authority.left_ms or 0) if authority is not None else 0


@pytest.mark.parametrize("cluster", [{}, FAST], ids=["balanced", "fast"], indirect=True)
def test_lone_owner_survives_25_second_arbiter_outage(cluster: Cluster) -> None:
    client, before = cluster.start_client(), cluster.mutations()
    cluster.wait_served(client)
    cluster.power_off("db-02")
    # The vote lasts 30 s and is renewed every 3 s. Start the outage just after a renewal, so it ends in time.
    cluster.wait_until(
        lambda: _lease_remaining_ms(cluster) > 28_000, TIMEOUT_S, "db-01 has the arbiter's vote"
    )
    mark = now_ms()
    cluster.cloud.set_faults(HANGS)
    cluster.wait_past(mark + 25_000)
    cluster.cloud.set_faults()
    cluster.wait_served(client)
    client.stop()
    assert cluster.machines["db-01"].on
    assert cluster.mutations() == before
    assert client.outage_s(mark / 1_000, now_ms() / 1_000) < MAX_OUTAGE_S
    assert cluster.actions(mark) == []
    told = {each.kind for each in cluster.events_since(mark, "db-01") if each.severity == "alarm"}
    assert told == {Kind.ARBITER_TROUBLE.value}


@pytest.mark.parametrize("fault", [FAILED, HANGS], ids=["failing", "hanging"])
def test_owner_without_majority_self_fences_and_standby_waits_for_arbiter(
    cluster: Cluster, fault: Rule
) -> None:
    before = cluster.calls("db-02", "restore")
    cluster.start_pulse("db-01")
    cluster.cloud.set_faults(fault)
    mark = now_ms()
    cluster.network.partition(*NODES)
    cluster.wait_off("db-01")
    lived_ms = cluster.last_pulse_ms("db-01") - mark
    assert lived_ms < 2 * (GRANT_MS + MARGIN_MS), "twice what is promised, for machines that are busy"
    cluster.wait_past(mark + 5 * GRANT_MS)
    assert not cluster.events_since(mark, "db-02", "ownership-taken")
    assert cluster.calls("db-02", "restore") == before
    assert not cluster.holds_address("db-02")

    cluster.cloud.set_faults()
    cluster.wait_in_service("db-02")
    _assert_fenced_before_takeover(cluster, mark)


@pytest.mark.parametrize("cluster", [STOP], indirect=True)
def test_stop_policy_removes_resources_gracefully_before_peer_starts(cluster: Cluster) -> None:
    mark = now_ms()
    cluster.network.cut("db-01")
    cluster.wait_in_service("db-02", 2 * TIMEOUT_S)
    removed = [
        each for each in cluster.events_since(mark, "db-01", "action-finished") if each.action == "remove"
    ]
    assert [each.tag for each in removed] == [*reversed(TAGS)]
    stopped, started = removed[-1].at_ms, cluster.first_restore_ms(mark, "db-02")
    assert stopped < started, (
        f"db-01 had stopped at {stopped - mark} ms, db-02 started at {started - mark} ms"
    )
    assert cluster.machines["db-01"].on
    assert not cluster.events_since(mark, "db-01", "fencing-myself")

    cluster.network.heal()
    cluster.wait_eligible("db-01")
    assert cluster.in_service("db-02")
    assert cluster.states("db-01") == {"OSU"}


@pytest.mark.parametrize("cluster", [STOP], indirect=True)
def test_owner_self_fences_if_graceful_stop_times_out(cluster: Cluster) -> None:
    for action in ("remove", "force-remove"):
        cluster.inject_fault("db-01", "cyde_5_0", action, "sleep 1000")
    cluster.start_pulse("db-01")
    mark = now_ms()
    cluster.network.cut("db-01")
    cluster.wait_in_service("db-02", 2 * TIMEOUT_S)
    _assert_fenced_before_takeover(cluster, mark)
    assert "cyde_5_0 remove" in cluster.calls("db-01"), "it tried"


def _assert_fenced_before_takeover(cluster: Cluster, mark: int) -> None:
    cluster.wait_off("db-01")  # Teardown may lag; the pulse records when the node really stopped.
    ended, started = cluster.last_pulse_ms("db-01"), cluster.first_restore_ms(mark, "db-02")
    message = f"db-01 ran until {ended - mark} ms, db-02 started at {started - mark} ms"
    assert ended < started, message
