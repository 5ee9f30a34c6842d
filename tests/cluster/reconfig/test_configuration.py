"""Tests configuration changes in a running cluster."""

import re
from pathlib import Path

import pytest

from tests.cluster.cluster import RESOURCE, TIMEOUT_S, Cluster, now_ms
from tests.machines.lab import CONFIG, HIERARCHY, NODES
from tests.machines.machine import CommandFailedError
from tests.support.messages import english, opening, shows

pytestmark = [pytest.mark.start_first, pytest.mark.cluster]


def test_invalid_file_is_rejected_with_line_number_and_changes_nothing(cluster: Cluster) -> None:
    mark, before = now_ms(), cluster.api("db-01").config()
    text = before.text.replace('preset = "balanced"', 'preset = "hasty"')
    line = text.splitlines().index('preset = "hasty"') + 1
    cluster.write_config(text)
    for node in NODES:  # Each agent's file watcher notices the change.
        refused = cluster.wait_for_event(mark, node, "config-refused")
        assert f"{CONFIG}:{line}: cluster.preset" in refused.text
    with pytest.raises(CommandFailedError, match=f"{CONFIG}:{line}: cluster.preset"):
        cluster.kage_text("db-01", "config", "reload")

    assert cluster.api("db-01").config() == before
    assert cluster.in_service("db-01")
    cluster.write_config(before.text)
    assert shows(cluster.kage_text("db-01", "config", "reload"), "changed-nothing")


def test_valid_change_is_activated_when_file_is_saved(cluster: Cluster) -> None:
    mark, before = now_ms(), cluster.api("db-01").config().digest
    cluster.configure({f"{RESOURCE}.cyde_5_0.check_interval": "100ms"})
    for node in NODES:
        cluster.wait_for_event(mark, node, "config-loaded")
    new = cluster.api("db-01").config().digest
    assert new != before
    cluster.wait_until(
        lambda: {each.config_digest for each in cluster.status("db-01").nodes} == {new},
        TIMEOUT_S,
        "both run with the new one",
    )
    cluster.wait_checked("db-01", times=10)
    assert cluster.in_service("db-01")
    assert not cluster.events_since(mark, "db-01", "resource-failed", "move-begun", "out-of-service")


def test_apply_and_rollback_from_any_node_update_all_nodes(cluster: Cluster) -> None:
    mark, before = now_ms(), cluster.api("db-01").config()
    new = re.sub(r'startup_grace = "[^"]*"', 'startup_grace = "9s"', before.text)
    path = Path(CONFIG).with_name("new.toml")
    for node in NODES:
        cluster.machines[node].run("sh", "-c", f"cat > {path} <<'EOF'\n{new}EOF")
    would = cluster.kage_text("db-02", "config", "apply", str(path), "--dry-run")
    assert '+startup_grace = "9s"' in would
    assert f"db-01: {english('would-change-nothing-running')}" in would
    applied = cluster.kage_text("db-02", "config", "apply", str(path))
    assert f"db-01: {opening('config-activated')}" in applied
    digests = {cluster.api(node).config().digest for node in NODES}
    assert len(digests) == 1
    assert before.digest not in digests

    first = cluster.kage_text("db-01", "config", "history").split()[0]
    cluster.kage_text("db-01", "config", "rollback", first)
    assert {cluster.api(node).config().digest for node in NODES} == {before.digest}
    assert cluster.in_service("db-01")
    assert not cluster.events_since(mark, "db-01", "resource-failed", "move-begun", "out-of-service")


def test_unextend_removes_standby_and_extend_adds_it_back(cluster: Cluster) -> None:
    before = cluster.api("db-01").config()
    with pytest.raises(CommandFailedError, match="db-01"):  # db-01 runs the hierarchy.
        cluster.kage_text("db-02", "unextend", HIERARCHY, "db-01")
    cluster.kage_text("db-01", "unextend", HIERARCHY, "db-02")
    for node in NODES:
        assert list(cluster.status(node).hierarchies[0].nodes) == ["db-01"]
    cluster.kage_text("db-02", "extend", HIERARCHY, "db-02")
    assert cluster.api("db-01").config().digest == before.digest
    assert cluster.in_service("db-01")
    cluster.wait_eligible("db-02")


@pytest.mark.parametrize(
    "cluster", [{f"{RESOURCE}.route-vip.depends_on": ("cyss_cbgrn",)}], ids=["route beside ip"], indirect=True
)
def test_changed_running_resource_restarts_alone_and_only_on_explicit_reload(cluster: Cluster) -> None:
    mark = now_ms()
    cluster.configure({f"{RESOURCE}.ip-vip.address": "10.1.0.11/32"})
    for node in NODES:
        refused = cluster.wait_for_event(mark, node, "config-refused")
        assert english("saving-stops-no-resource", tags="ip-vip") in refused.text
    assert f"{CONFIG} was rejected at" in cluster.kage_text("db-01", "status").splitlines()[0]
    assert cluster.in_service("db-01")

    behind = english("config-peer-behind", clauses=english("resources-on", tags="ip-vip", node="db-01"))
    with pytest.raises(CommandFailedError, match=re.escape(behind)):
        cluster.kage_text("db-02", "config", "reload")
    assert english("resources-restarted", tags="ip-vip") in cluster.kage_text("db-01", "config", "reload")
    cluster.kage("db-02", "config", "reload")
    cluster.wait_until(lambda: cluster.in_service("db-01"), TIMEOUT_S, "all is in service again")
    shown = cluster.machines["db-01"].run("ip", "-4", "address", "show", "dev", "eth0")
    assert "10.1.0.11/32" in shown
    assert "10.1.0.10/32" not in shown
    touched = {each.tag for each in cluster.events_since(mark, "db-01", "action-finished")}
    assert touched == {"ip-vip"}


def test_change_of_resource_with_running_dependents_is_rejected(cluster: Cluster) -> None:
    mark = now_ms()
    cluster.configure({f"{RESOURCE}.fs-dir1.mount_point": "/mnt/DIR2"})
    refused = cluster.wait_for_event(mark, "db-01", "config-refused")
    assert "cannot change fs-dir1 while it is in service on db-01: restarting the resource" in refused.text
    assert f"kage stop {HIERARCHY} --hierarchy" in refused.text
    assert cluster.in_service("db-01")


def test_standby_reconnects_after_all_comm_paths_changed_while_stopped(cluster: Cluster) -> None:
    text = cluster.api("db-01").config().text
    cluster.agents["db-02"].stop()
    for path in ("eni-0", "eni-1"):  # Change one comm path at a time, as required.
        header = f"[comm_path.{path}]\n"
        text = text.replace(header, f"{header}port = 7500\n")
        cluster.write_config(text)
        cluster.agents["db-01"].stop()
        cluster.agents["db-01"].start()
        cluster.wait_until(
            lambda text=text: cluster.api("db-01").config().text == text, TIMEOUT_S, "db-01 takes it up"
        )
        cluster.wait_in_service("db-01")
    cluster.agents["db-02"].start()
    cluster.wait_connected()
    assert cluster.api("db-02").config().text == text


@pytest.mark.parametrize("order", [("db-02", "db-01"), ("db-01", "db-02")])
def test_renamed_hierarchy_never_runs_twice_in_any_restart_order(
    cluster: Cluster, order: tuple[str, str]
) -> None:
    before = cluster.api("db-01").config().text
    cluster.write_config(before.replace(f"hierarchy.{HIERARCHY}", "hierarchy.collaboration"))
    for node in order:
        cluster.agents[node].stop()
        mark = now_ms()  # The previous run may have rejected the file too.
        cluster.agents[node].start()
        refused = cluster.wait_for_event(mark, node, "config-refused")
        assert "the new configuration renames the hierarchy to collaboration" in refused.text
        cluster.wait_until(lambda: cluster.in_service("db-01"), TIMEOUT_S, "the service is looked after")
    assert cluster.hierarchy("db-02").owner == "db-01"
    cluster.wait_down("db-02")  # The node's initial checks may still be running.
    assert cluster.states("db-02") == {"OSU"}
    cluster.write_config(before)
