"""Tests planned work under real agents and systemd while a foreign unit holds the hierarchy's filesystem."""

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.kits.filesystem.sandbox import MountSandbox
from tests.support.capabilities import LOOP_DEVICES, SYSTEMD, require
from tests.systemd.unit_cluster import CLUSTER_TABLES, Cluster

SHOP = """
[hierarchy.shop]
nodes = ["db-01", "db-02"]
[hierarchy.shop.resource.fs]
kit = "filesystem"
device = "DEVICE"
mount_point = "/srv/data"
type = "ext4"
fsck = true
holders_grace = "200ms"
depends_on = ["other"]  # If the script stopped first, it might release a holder.
[hierarchy.shop.resource.app]
kit = "systemd"
unit = "app.service"
depends_on = ["fs"]
[hierarchy.shop.resource.other]
kit = "generic"
id = "other"
restore = "/bin/true"
remove = "/bin/true"
"""
SANDBOXED = "[Service]\nType=exec\nExecStart=sleep infinity\nPrivateTmp=yes\n"
HOLDER = f"{SANDBOXED}BindPaths=/srv/data:/srv/volume\n"
UNITS = "/usr/lib/systemd/system"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    require(SYSTEMD)
    require(LOOP_DEVICES)
    with MountSandbox(tmp_path).ext4() as loop:
        number = Path(loop).stat().st_rdev
        files = {
            f"{UNITS}/app.service": HOLDER,
            f"{UNITS}/backup.service": HOLDER,
            f"{UNITS}/bystander.service": SANDBOXED,
            f"{UNITS}/kagemusha.service.d/disk.conf": "[Service]\n"
            "ExecStartPre=+sh -ec 'mount --make-rshared /; "
            f"mkdir -p /srv/data /srv/volume; mknod {loop} b {os.major(number)} {os.minor(number)}'",
        }
        started = Cluster(tmp_path, CLUSTER_TABLES + SHOP.replace("DEVICE", loop), files)
        try:
            started.start()
            assert started.wait_agreed() == "db-01"
            code, text = kage(started, "ready")
            assert code == 0, text
            started.boxes["db-01"].run("systemctl", "start", "backup", "bystander")
            yield started
        finally:
            started.stop()


def kage(cluster: Cluster, command: str, node: str = "db-02") -> tuple[int, str]:
    """Run a command, and return its exit code and its output on one line."""
    *words, code = cluster.boxes[node].run("sh", "-c", f"kage {command} 2>&1; echo $?").split()
    return int(code), " ".join(words)


def test_planned_work_names_foreign_holder_and_stops_nothing(cluster: Cluster) -> None:
    owner = cluster.boxes["db-01"]
    app, backup = (owner.unit_property(unit, "MainPID") for unit in ("app", "backup"))
    for node, command in (
        ("db-01", "switchover shop"),
        ("db-01", "leave"),
        ("db-02", "switchover shop --node db-02"),
        ("db-02", "ready"),
        ("db-02", "plan switchover shop"),
        ("db-02", "drill switchover shop --yes"),
        ("db-02", "maintenance on db-01 --move"),
        ("db-02", "restart shop"),
    ):
        code, text = kage(cluster, command, node)
        assert (code, text.count("pid ")) == (1, 1), (command, text)
        assert f"pid {backup} (sleep)" in text
        assert "/srv/volume" in text
    assert owner.unit_property("app", "MainPID") == app
    assert json.loads(kage(cluster, "ready --json")[1])[0]["standbys"][0]["ready"]
    owner.run(
        "sh",
        "-c",
        f"printf '[Unit]\\nPartOf=app.service\\n' >>{UNITS}/backup.service; systemctl daemon-reload",
    )
    assert "may be unable to stop" in kage(cluster, "ready")[1]
    assert kage(cluster, "switchover shop")[0] == 0


def test_failed_stop_is_aborted_and_reported_with_its_cause(cluster: Cluster) -> None:
    owner = cluster.boxes["db-01"]
    # A stop command might release the holder, so the search prevents nothing.
    owner.run("sh", "-c", f"echo ExecStop=true >>{UNITS}/app.service; systemctl daemon-reload")
    backup = owner.unit_property("backup", "MainPID")
    for node, command in (
        ("db-01", "switchover shop --force"),
        ("db-02", "switchover shop --node db-02"),
        ("db-02", "drill switchover shop --yes"),
        ("db-02", "restart shop"),
        ("db-02", "restart fs"),
        ("db-02", "maintenance on db-01 --move"),
    ):
        app = owner.unit_property("app", "MainPID")
        code, text = kage(cluster, command, node)
        assert code == 1, (command, text)
        assert f"pid {backup} (sleep)" in text.partition("was aborted")[2], (command, text)
        assert cluster.wait_agreed() == "db-01"
        assert owner.unit_property("app", "MainPID") not in {app, "0"}
    assert "fencing-myself" not in kage(cluster, "events --json")[1]
    owner.run("systemctl", "stop", "backup")
    code, text = kage(cluster, "maintenance on db-01 --move")
    assert code == 0, text
    cluster.wait_runs_on("db-02", "db-02")
