"""Tests failover, drills, switchback and cold starts when nodes lose power and return."""

import pytest

from agent.api.event_filter import MAX_LIMIT, HistoryQuery
from tests.cluster.cluster import RESOURCE, TIMEOUT_S, Cluster, now_ms
from tests.machines.lab import HIERARCHY, NODES
from tests.support.messages import english, fields

pytestmark = [pytest.mark.start_first, pytest.mark.cluster]


@pytest.mark.quick
def test_owner_power_loss_fails_over_and_clients_resume_writing(cluster: Cluster) -> None:
    client = cluster.start_client()
    cluster.wait_served(client)
    assert cluster.routes_lead_to("db-01")

    cluster.power_off("db-01")
    cluster.wait_in_service("db-02")
    cluster.wait_served(client)
    client.stop()
    assert cluster.routes_lead_to("db-02"), "both tables moved"
    assert cluster.hierarchy("db-02").owner == "db-02"

    timeline = cluster.timelines("db-02")[0]
    assert (timeline.cause, timeline.complete, timeline.node) == ("failover", True, "db-02")
    names = [step.name for step in timeline.steps]
    restored = ["fs-dir1", "cyde_5_0", "cyss_cbgrn", "ip-vip", "route-vip"]
    assert names == ["silence of db-01", "ownership", *(f"restore {tag}" for tag in restored)]
    assert {step.outcome for step in timeline.steps} == {"ok"}
    assert timeline.steps[-1].start_ms + timeline.steps[-1].length_ms <= timeline.total_ms


def test_node_returning_after_drill_does_not_take_service_back(cluster: Cluster) -> None:
    (drilled,) = cluster.kage("db-02", "drill", "node-lost", "db-01", "--yes")["hierarchies"]
    assert drilled["reached"]
    planned, measured = (
        [step["name"] for step in told["steps"]] for told in (drilled["planned"], drilled["timeline"])
    )
    assert measured == planned
    cluster.wait_off("db-01")
    cluster.power_off("db-01")  # Make the lab clean up the self-fenced host.
    cluster.start("db-01")
    cluster.wait_connected()
    mark = now_ms()
    cluster.wait_eligible("db-01")
    cluster.wait_checked("db-02")
    assert cluster.in_service("db-02")
    assert not cluster.events_since(mark, "db-02", "move-begun", "failover-begun", "ownership-lost")


def test_drills_are_reverted_and_recorded_in_cluster_wide_events(cluster: Cluster) -> None:
    path = next(iter(cluster.path_states("db-02")))
    (stays,) = cluster.kage("db-02", "drill", "path-lost", path, "--yes")["hierarchies"]
    assert (stays["reached"], stays["out_ms"]) == (True, 0)

    report = cluster.kage("db-01", "drill", "resource-failed", "cyde_5_0", "--yes", "--back")
    (failed,) = report["hierarchies"]
    assert failed["timeline"]["cause"] == "failover"
    assert (failed["reached"], failed["returned"]) == (True, "")

    (left,) = cluster.kage("db-02", "drill", "leave", "db-01", "--yes", "--back")["hierarchies"]
    assert (left["reached"], left["returned"]) == (True, "")

    def kept() -> list[str]:
        known = cluster.api("db-01").history(HistoryQuery(limit=MAX_LIMIT)).events
        return [each.text for each in known if each.kind == "drill" and each.took_ms is not None]

    cluster.wait_until(lambda: len(kept()) >= 3, TIMEOUT_S, "db-01's new agent answers, and has heard of all")
    assert [each.partition(":")[0] for each in kept()] == [
        english("asked-by", what=f"path-lost {path}", user="root"),
        english("asked-by", what="resource-failed cyde_5_0", user="root"),
        english("asked-by", what="leave db-01", user="root"),
    ]


@pytest.mark.parametrize(
    "cluster",
    [{f"hierarchy.{HIERARCHY}.switchback": "automatic", f"hierarchy.{HIERARCHY}.switchback_after": "500ms"}],
    indirect=True,
)
def test_automatic_switchback_returns_service_to_preferred_node(cluster: Cluster) -> None:
    mark = now_ms()
    _lose_and_return(cluster)
    cluster.wait_in_service("db-01")
    cluster.wait_down("db-02")
    moved = cluster.events_since(mark, "db-02", "move-begun")
    assert len(moved) == 1
    assert fields(moved[0], "switchback")
    assert cluster.routes_lead_to("db-01")
    assert not cluster.holds_address("db-02")


@pytest.mark.parametrize("cluster", [{"cluster.startup_grace": "3s"}], indirect=True)
def test_lone_node_starts_service_after_startup_grace(cluster: Cluster) -> None:
    for node in NODES:
        cluster.power_off(node)
    mark = now_ms()
    cluster.start("db-02")
    cluster.wait_in_service("db-02")
    sought = cluster.events_since(mark, "db-02", "ownership-sought")[0]
    assert sought.at_ms - mark >= 3_000, "startup_grace"
    assert cluster.routes_lead_to("db-02")


@pytest.mark.parametrize("dark", [{"cluster.startup_grace": "2s"}], indirect=True)
def test_lone_node_without_state_waits_for_owner_is_off_confirmation(
    dark: Cluster,
) -> None:
    mark = now_ms()
    dark.start("db-02")
    told = dark.wait_for_event(mark, "db-02", "store-failed")
    assert fields(told, "if-voter-is-off")["voter"] == "db-01"
    assert not dark.events_since(mark, "db-02", "ownership-sought")
    dark.wait_until(
        lambda: "the arbiter" not in dark.hierarchy("db-02").nodes["db-02"].why_not, TIMEOUT_S, "it was read"
    )
    dark.wait_down("db-02")  # The node rejects the command during its initial checks.
    dark.kage("db-02", "in-service", HIERARCHY, "--owner-is-off", "db-01")
    dark.wait_in_service("db-02")


def test_last_owner_starts_service_after_full_cluster_restart(cluster: Cluster) -> None:
    cluster.kage("db-01", "in-service", HIERARCHY, "--node", "db-02")
    cluster.wait_until(
        lambda: {cluster.hierarchy(node).owner for node in NODES} == {"db-02"}, TIMEOUT_S, "both know it"
    )
    for node in NODES:
        cluster.power_off(node)
    mark = now_ms()
    cluster.start()  # Starts db-01, the node with the higher priority, first.
    cluster.wait_in_service("db-02")
    cluster.wait_down("db-01")
    reasons = {each.reason for each in cluster.events_since(mark, "db-02", "ownership-sought")}
    assert reasons == {"last-owner"}  # The node campaigns again if a vote arrives late.
    assert not cluster.events_since(mark, "db-01", "ownership-sought")
    assert cluster.states("db-01") == {"OSU"}


@pytest.mark.parametrize("cluster", [{f"{RESOURCE}.cyde_5_0.timeouts": {"remove": "500ms"}}], indirect=True)
def test_node_self_fences_after_failed_remove_and_peer_takes_over(cluster: Cluster) -> None:
    cluster.inject_fault("db-01", "cyde_5_0", "remove", "sleep 1000")
    cluster.inject_fault("db-01", "cyde_5_0", "force-remove", "sleep 1000")
    mark = now_ms()
    cluster.inject_fault("db-01", "cyss_cbgrn", "recover", "exit 1")
    cluster.kill_application("db-01", "cyss_cbgrn")
    cluster.wait_until(lambda: not cluster.machines["db-01"].on, TIMEOUT_S, "db-01 cuts its own power")
    cluster.wait_in_service("db-02")

    assert cluster.calls("db-01", "force-remove") == ["cyde_5_0 force-remove"], "tried before fencing"
    log = (cluster.logs / "db-01.agent.log").read_text()
    # The last log line before the reset may be lost.
    assert "cyde_5_0 cannot be removed: did not finish within 0.5 s" in log
    lost = cluster.wait_for_event(mark, "db-02", "peer-lost")
    restored = cluster.events_since(mark, "db-02", "action-finished")
    assert {each.action for each in restored} == {"restore"}
    assert all(each.at_ms >= lost.at_ms for each in restored)


def _lose_and_return(cluster: Cluster) -> None:
    cluster.power_off("db-01")
    cluster.wait_in_service("db-02")
    cluster.start("db-01")
    cluster.wait_connected()
