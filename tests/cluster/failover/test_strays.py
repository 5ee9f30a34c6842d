"""Tests of an application that an administrator starts on the standby."""

from pathlib import Path

import pytest

from agent.cli.common.script_probes import describe_script_probes
from agent.config.load import parse
from recovery_kits.registry import kits
from tests.cluster.cluster import Cluster, now_ms
from tests.machines.lab import HIERARCHY
from tests.machines.reference import RUNTIME, STATE

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

TAG, MARKER = "cyss_cbgrn", "/run/started-by-hand"
SCHEDULER = f"import os, time\nwhile os.path.exists({MARKER!r}): time.sleep(0.1)"


def start_by_hand(cluster: Cluster) -> None:
    """Make the resource's check pass on db-02 until its remove script runs or the marker is deleted."""
    cluster.inject_fault("db-02", TAG, "quick-check", f"[ ! -e {MARKER} ] || exit 0")
    cluster.inject_fault("db-02", TAG, "remove", f"rm -f {MARKER}")
    cluster.machines["db-02"].run("touch", MARKER)
    (cluster.disk("db-02") / "cyss.py").write_text(SCHEDULER)
    command = "setsid python3 /mnt/disk/cyss.py 3770 /run/cyss.lock >/dev/null 2>&1 </dev/null &"
    cluster.machines["db-02"].run("sh", "-c", command)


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


def test_standby_runs_only_the_check_of_an_application_that_it_seems_to_run(cluster: Cluster) -> None:
    stored = cluster.machines["db-02"].path(f"{STATE}/footprints.json")
    cluster.wait_until(stored.exists, 30, "db-02 has footprints")
    config = parse(cluster.api("db-02").config().text, Path("cluster.toml"), kits(), None)
    cluster.power_off("db-02")
    mark = now_ms()
    cluster.boot("db-02")
    start_by_hand(cluster)
    cluster.agents["db-02"].start()
    cluster.wait_for_event(mark, "db-02", "stray-resource", tag=TAG)
    notes = describe_script_probes(config, cluster.machines["db-02"].path(f"{RUNTIME}/agent.sock"))
    assert ["not watched" in note for note in notes] == [False]

    cluster.machines["db-02"].run("rm", MARKER)
    cluster.kage("db-01", "maintenance", "on", HIERARCHY)
    cluster.kage("db-01", "maintenance", "off", HIERARCHY)
    cluster.wait_until(
        lambda: len(cluster.events_since(mark, "db-02", "stray-resource")) == 2, 30, "it is gone"
    )
    assert [call for at, call in cluster.timed_calls("db-02") if at >= mark] == [f"{TAG} quick-check"]
    cluster.clear_faults()
