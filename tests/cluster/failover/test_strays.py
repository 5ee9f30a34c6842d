"""Tests of an application that an administrator starts on the standby."""

from __future__ import annotations

import pytest

from tests.cluster.cluster import Cluster, now_ms
from tests.machines.lab import HIERARCHY

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

TAG, MARKER = "cyss_cbgrn", "/run/started-by-hand"


def start_by_hand(cluster: Cluster) -> None:
    """Make the resource's check pass on db-02 until its remove script runs or the marker is deleted."""
    cluster.inject_fault("db-02", TAG, "quick-check", f"[ ! -e {MARKER} ] || exit 0")
    cluster.inject_fault("db-02", TAG, "remove", f"rm -f {MARKER}")
    cluster.machines["db-02"].run("touch", MARKER)


def has_warning(cluster: Cluster, node: str) -> bool:
    return any(f"{TAG} passes on db-02" in warning for warning in cluster.status(node).warnings)


def test_stray_is_stopped_after_maintenance_only_if_it_fails_on_owner(cluster: Cluster) -> None:
    mark = now_ms()
    cluster.kage("db-01", "maintenance", "on", HIERARCHY)
    start_by_hand(cluster)
    cluster.kage("db-01", "maintenance", "off", HIERARCHY)
    assert cluster.wait_for_event(mark, "db-02", "stray-resource", tag=TAG).severity == "warning"
    cluster.wait_until(lambda: all(has_warning(cluster, node) for node in cluster.nodes), 30, "both warn")
    assert not cluster.actions(mark)

    cluster.kage("db-01", "maintenance", "on", HIERARCHY)
    cluster.kill_application("db-01", TAG)
    start_by_hand(cluster)
    mark = now_ms()
    cluster.kage("db-01", "maintenance", "off", HIERARCHY)
    cluster.wait_for_event(mark, "db-01", "resource-recovered", tag=TAG)
    assert cluster.timed_calls("db-02", "remove")[-1][0] <= cluster.timed_calls("db-01", "recover")[-1][0]
    actions = {(event.node, event.action) for event in cluster.actions(mark)}
    assert actions == {("db-02", "remove"), ("db-01", "recover")}
    cluster.wait_until(lambda: not has_warning(cluster, "db-01"), 30, "the warning clears")
    cluster.clear_faults()
