"""Tests `kage protect UNIT` on two hosts with systemd, whose service is already running."""

import json
import tomllib
from collections.abc import Iterator

import pytest

from tests.machines.machine import wait_until
from tests.support.capabilities import SYSTEMD, require
from tests.systemd.applications import CURL, WEB_SERVER
from tests.systemd.systemd_container import TIMEOUT_S
from tests.systemd.unit_cluster import CLUSTER_TABLES, Cluster

VIP = "10.1.0.10"
UNIT = "[Service]\nExecStart={}\n[Install]\nWantedBy=multi-user.target"
FILES = {
    "/srv/app/server": WEB_SERVER.replace("PLACE", "/srv/app").replace("PORT", "8000"),
    "/etc/systemd/system/app.service": UNIT.format("/srv/app/server"),
    "/srv/worker/worker.service": UNIT.format("/bin/sleep infinity"),
}
CONFIG = CLUSTER_TABLES.replace('"20s"', '"6s"') + f"\n# Virtual IP for `kage protect`: {VIP}\n"
PROTECT_APP = "app.service --check http://:8000/"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Provide a cluster without hierarchies. app.service is enabled and running on both nodes."""
    require(SYSTEMD)
    started = Cluster(tmp_path_factory.mktemp("protect"), CONFIG, FILES)
    try:
        started.start()
        for box in started.boxes.values():
            box.run("systemctl", "enable", "--now", "app.service")
        wait_until(
            lambda: '"alive"' in started.boxes["db-01"].run("kage", "nodes", "--json"), TIMEOUT_S, "up"
        )
        yield started
    finally:
        started.stop()


def protect(cluster: Cluster, arguments: str, *, node: str = "db-01", code: int = 0) -> str:
    """Run `kage protect`, assert its exit code, and return all of its output."""
    output = cluster.boxes[node].run("sh", "-c", f"kage protect {arguments} 2>&1; echo $?")
    text, _, actual = output.rpartition("\n")
    print(f"$ kage protect {arguments}\n{text}")
    assert actual == str(code), output
    return text


def hierarchies(cluster: Cluster) -> dict[str, dict[str, dict[str, object]]]:
    text = cluster.boxes["db-02"].run("cat", "/etc/kagemusha/cluster.toml")
    return dict(tomllib.loads(text).get("hierarchy", {}))


def test_running_unit_is_adopted_without_restart_and_the_standby_is_prepared(cluster: Cluster) -> None:
    active, standby = cluster.boxes.values()
    pid = active.unit_property("app.service", "MainPID")
    assert "127.0.0.1:8001" in protect(cluster, "app.service --check http://:8001/ --yes", code=1)
    assert "is not replicated" in protect(cluster, f"{PROTECT_APP} --dry-run")
    assert (hierarchies(cluster), active.unit_property("app.service", "UnitFileState")) == ({}, "enabled")

    result = f"app is healthy on db-01 at {VIP}; db-02 is ready, but untested. Test it: kage switchover app"
    assert protect(cluster, f"{PROTECT_APP} --yes").endswith(result)
    assert active.unit_property("app.service", "MainPID") == pid
    standby.run("systemctl", "start", "app.service")
    assert standby.unit_property("app.service", "ActiveState") == "inactive"
    plan, report = map(json.loads, protect(cluster, f"{PROTECT_APP} --json").splitlines())
    assert all(step["done"] for step in plan["steps"])
    assert (report["ready"], report["text"]) == (True, result)


@pytest.mark.long
def test_takeover_test_fails_behind_firewall_and_passes_after_repair(cluster: Cluster) -> None:
    active, standby = cluster.boxes.values()
    # Each node's probes reach the other node, as they would with a route that follows the owner.
    for table, source, owner in (("101", "10.0.1.4", "10.0.2.4"), ("102", "10.0.2.4", "10.0.1.4")):
        cluster.vpc.run("ip", "route", "add", VIP, "via", owner, "table", table)
        cluster.vpc.run("ip", "rule", "add", "from", source, "to", VIP, "table", table)
    protect(cluster, f"{PROTECT_APP} --yes")
    wait_until(lambda: "unverified" not in active.run("kage", "status", "--json"), 2 * TIMEOUT_S, "probed")
    rule = "add chain inet wall in { type filter hook input priority 0; }; add rule inet wall in"
    standby.run("nft", f"add table inet wall; {rule} iifname != lo tcp dport 8000 drop")
    try:
        assert "[port-blocked]" in standby.run("sh", "-c", "kage ready || true")
        active.run("kage", "ready", "app", "--accept", "/dev/tcp/8000")
        output = protect(cluster, f"{PROTECT_APP} --test", code=1)
    finally:
        standby.run("nft", "delete table inet wall")
    assert "db-02 does not answer on port 8000" in output
    assert f"has returned to db-01, because {VIP}:8000 on db-02 did not answer db-01" in output
    assert "after the last move to this node" in active.run("sh", "-c", "kage ready || true")
    assert "The test passed: app ran on db-02, and is back on db-01" in protect(
        cluster, f"{PROTECT_APP} --test"
    )
    report = active.run("sh", "-c", "kage ready || true")
    assert "last served clients on" in report
    assert "untested" not in report
    assert "db-02  ready" in report


@pytest.mark.long
def test_second_service_joins_the_hierarchy_and_moves_with_it(cluster: Cluster) -> None:
    active, standby = cluster.boxes.values()
    protect(cluster, f"{PROTECT_APP} --yes")
    assert "worker.service does not exist on db-01" in protect(cluster, "worker --yes", code=1)
    active.run("systemctl", "enable", "--now", "/srv/worker/worker.service")
    pid = active.unit_property("worker.service", "MainPID")
    assert "--name app" in protect(cluster, "worker --yes", code=2)
    missing = protect(cluster, "worker --hierarchy app --yes", code=1)
    assert "db-02: worker-service: the unit worker.service does not exist" in missing
    standby.run("systemctl", "link", "/srv/worker/worker.service")
    protect(cluster, "worker --hierarchy app --yes")
    assert active.unit_property("worker.service", "MainPID") == pid

    active.run("kage", "switchover", "app")
    assert standby.run("sh", "-c", f"{CURL} http://{VIP}:8000/") == "it serves"
    assert standby.unit_property("worker.service", "ActiveState") == "active"
    assert active.unit_property("worker.service", "ActiveState") == "inactive"


@pytest.mark.long
def test_unit_that_runs_on_both_nodes_keeps_running_where_the_command_is_run(cluster: Cluster) -> None:
    for box in cluster.boxes.values():
        box.path("/etc/systemd/system/twin.service").write_text(UNIT.format("/bin/sleep infinity"))
        box.run("systemctl", "start", "twin.service")
    pid = cluster.boxes["db-02"].unit_property("twin.service", "MainPID")
    assert "db-01 is ready" in protect(cluster, "twin --no-vip --yes", node="db-02")
    assert cluster.boxes["db-02"].unit_property("twin.service", "MainPID") == pid
    assert cluster.boxes["db-01"].unit_property("twin.service", "ActiveState") == "inactive"


@pytest.mark.long
def test_unit_that_exits_at_once_is_not_committed_and_the_standby_is_restored(cluster: Cluster) -> None:
    active, standby = cluster.boxes.values()
    active.path("/etc/systemd/system/broken.service").write_text(UNIT.format("/bin/false"))
    standby.path("/etc/systemd/system/broken.service").write_text(UNIT.format("/bin/sleep infinity"))
    standby.run("systemctl", "enable", "--now", "broken")
    assert "broken.service does not work after its start" in protect(cluster, "broken --no-vip --yes", code=1)
    assert "broken" not in hierarchies(cluster)
    assert [standby.unit_property("broken", name) for name in ("ActiveState", "DropInPaths")] == [
        "active",
        "",
    ]
