"""Tests local recovery and failover when applications crash, hang or cannot be restarted."""

from pathlib import Path

import pytest

from tests.cluster.cluster import RESOURCE, TIMEOUT_S, Cluster, now_ms
from tests.machines.lab import HIERARCHY

pytestmark = pytest.mark.cluster

MOVES = ("failover-begun", "move-begun", "ownership-released", "ownership-lost")
SHORT_CHECK_TIMEOUT = {f"{RESOURCE}.cyde_5_0.timeouts": {"quick_check": "5s"}}


@pytest.mark.parametrize("tag", ["cyde_5_0", "cyss_cbgrn"])
def test_crashed_application_is_recovered_locally(cluster: Cluster, tag: str) -> None:
    mark = now_ms()
    cluster.kill_application("db-01", tag)
    cluster.wait_for_event(mark, "db-01", "resource-recovered", tag=tag)
    cluster.wait_checked("db-01", tag)
    cluster.wait_in_service("db-01")  # cyss exits if it has noticed cyde's absence, and is recovered later.
    assert cluster.calls("db-01").count(f"{tag} recover") == 1
    assert not cluster.events_since(mark, "db-01", *MOVES)


def test_failed_local_recovery_fails_over_hierarchy(cluster: Cluster) -> None:
    cluster.inject_fault("db-01", "cyde_5_0", "recover", "exit 1")
    mark = now_ms()
    cluster.kill_application("db-01", "cyde_5_0")
    cluster.wait_in_service("db-02")
    cluster.wait_down("db-01")
    begun = cluster.events_since(mark, "db-01", "failover-begun")
    assert len(begun) == 1
    assert "recover" in begun[0].text
    assert cluster.routes_lead_to("db-02")
    assert not cluster.holds_address("db-01")
    assert not cluster.hierarchy("db-02").nodes["db-01"].eligible, "what failed there is remembered"


def test_failed_takeover_is_rolled_back_and_not_retried_until_cleared(
    cluster: Cluster,
) -> None:
    cluster.inject_fault("db-02", "cyde_5_0", "restore", "exit 1")
    # db-02 may have been the first owner at startup.
    mark, before = now_ms(), cluster.calls("db-02", "restore")
    cluster.kage("db-01", "in-service", HIERARCHY, "--node", "db-02", "--no-wait")
    cluster.wait_for_event(mark, "db-02", "failover-begun")
    cluster.wait_in_service("db-01")
    cluster.wait_down("db-02", seen_by="db-01")
    cluster.wait_checked("db-01")
    assert cluster.in_service("db-01")
    assert cluster.calls("db-02", "restore") == [*before, "cyde_5_0 restore"], "no ping-pong"
    assert "/mnt/DIR1" not in cluster.machines["db-02"].run("cat", "/proc/self/mounts").split()
    refused = cluster.api("db-01").bring_in_service(HIERARCHY, "db-02")
    assert not refused.accepted
    assert "cyde_5_0 failed on db-02" in refused.text

    cluster.clear_faults()
    cluster.kage("db-01", "recover", "cyde_5_0")
    cluster.wait_eligible("db-02")
    cluster.kage("db-01", "in-service", HIERARCHY, "--node", "db-02")
    assert cluster.in_service("db-02")


def test_failed_takeover_on_last_node_completes_after_manual_recover(
    cluster: Cluster,
) -> None:
    cluster.inject_fault("db-02", "cyde_5_0", "restore", "exit 1")
    mark = now_ms()
    cluster.power_off("db-01")
    told = cluster.wait_for_event(mark, "db-02", "nowhere-to-go")
    assert told.severity == "alarm"
    assert cluster.hierarchy("db-02").owner == "db-02"
    assert not cluster.routes_lead_to("db-02"), "the address doesn't move to what doesn't serve"

    cluster.clear_faults()
    cluster.kage("db-02", "recover", "cyde_5_0")
    cluster.wait_in_service("db-02")
    assert cluster.routes_lead_to("db-02")


@pytest.mark.parametrize("cluster", [SHORT_CHECK_TIMEOUT], indirect=True)
def test_quick_check_fails_resource_only_after_second_timeout(cluster: Cluster) -> None:
    mark = now_ms()
    hang_once = 'mv "$fault" "$fault.done"; sleep 1000'
    cluster.inject_fault("db-01", "cyde_5_0", "quick-check", hang_once)
    hung = cluster.disk("db-01") / "faults/cyde_5_0.quick-check.done"
    cluster.wait_until(hung.exists, TIMEOUT_S, "it hung")
    cluster.wait_checked("db-01")
    assert not cluster.events_since(mark, "db-01", "resource-failed")

    cluster.inject_fault("db-01", "cyde_5_0", "quick-check", "sleep 1000")
    failed = cluster.wait_for_event(mark, "db-01", "resource-failed", tag="cyde_5_0")
    assert failed.text == "quick-check timed out 2 times (timeout 5000 ms)"
    cluster.clear_faults()
    cluster.wait_for_event(mark, "db-01", "resource-recovered", tag="cyde_5_0")
    assert not cluster.events_since(mark, "db-01", *MOVES)


@pytest.mark.parametrize("cluster", [SHORT_CHECK_TIMEOUT], indirect=True)
def test_hung_script_is_killed_with_all_its_children(cluster: Cluster) -> None:
    mark = now_ms()
    children = "sleep 5432 & setsid sleep 5432 & trap '' TERM; sleep 5432"
    cluster.inject_fault("db-01", "cyde_5_0", "quick-check", children)
    cluster.wait_until(lambda: len(_sleepers(cluster)) == 3, TIMEOUT_S, "three children run")
    cluster.wait_for_event(mark, "db-01", "resource-failed", tag="cyde_5_0")
    cluster.clear_faults()
    cluster.wait_for_event(mark, "db-01", "resource-recovered", tag="cyde_5_0")
    # Another check may have started before the fault was cleared. It is killed in the same way.
    cluster.wait_until(lambda: not _sleepers(cluster), TIMEOUT_S, "no child is left")


def _sleepers(cluster: Cluster) -> list[int]:
    return [pid for pid in cluster.machines["db-01"].processes() if b"\x005432\x00" in _command_line(pid)]


def _command_line(pid: int) -> bytes:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return b""
