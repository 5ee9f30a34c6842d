"""Tests of what happens to applications when systemd restarts or stops the agent (see docs/systemd.md)."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.machines.machine import PROJECT, Machine, wait_until
from tests.systemd import box
from tests.systemd.box import WITHIN_S, Box
from tests.systemd.unit_cluster import NODES, Cluster, cluster

__all__ = ["cluster"]  # Re-export the fixture.


def killed(node: Box, number: str) -> None:
    """Send the agent a signal that kills or stops it, and wait until systemd has restarted the agent."""
    was = node.shown("kagemusha", "MainPID")
    node.run("kill", f"-{number}", was)
    wait_until(lambda: node.shown("kagemusha", "MainPID") not in (was, "0"), WITHIN_S, "it is back", 0.1)
    wait_until(lambda: node.shown("kagemusha", "ActiveState") == "active", WITHIN_S, "it is ready", 0.1)


@pytest.mark.cluster
@pytest.mark.timeout(1_800)
def test_applications_survive_agent_restart_and_move_on_host_shutdown(cluster: Cluster) -> None:
    node, peer = cluster.boxes["db-01"], cluster.boxes["db-02"]
    till = cluster.till("db-01")
    group = "/sys/fs/cgroup/kagemusha.slice/kagemusha-apps.service/till.resource"
    wait_until(
        lambda: str(till) in node.run("cat", f"{group}/cgroup.procs"),
        WITHIN_S,
        "the application is in a control group of its own",
        0.2,
    )

    job = cluster.job("db-01")

    killed(node, "KILL")
    cluster.wait_runs_on("db-01", "db-01")
    node.run("systemctl", "restart", "kagemusha")
    node.run("systemctl", "reload", "kagemusha")
    cluster.wait_runs_on("db-01", "db-01")
    assert cluster.till("db-01") == till
    assert cluster.done("db-01") == ["restore"]
    assert cluster.job("db-01") == job
    assert peer.shown("kagemusha-active@shop.target", "ActiveState") == "inactive"

    peer.run("kage", "in-service", "shop", "--node", "db-02")
    assert cluster.done("db-01") == ["restore", "job-ended", "remove"]
    assert cluster.job("db-02")
    peer.run("kage", "is-active", "shop")

    # The systemd watchdog detects the hang. Without quorum, the peer may take over in the meantime.
    killed(peer, "STOP")
    active = cluster.wait_agreed()
    other = next(each for each in NODES if each != active)
    cluster.boxes[active].ask_to_end("poweroff")
    assert cluster.done(active)[-1] == "remove"
    cluster.wait_runs_on(other, other)


@pytest.mark.cluster
@pytest.mark.timeout(600)
def test_metadata_access_rules_survive_networkd_restart(tmp_path: Path) -> None:
    if why := box.why_not():
        pytest.skip(why)
    tree = tmp_path / "tree"
    for program, place in (
        ("kagemusha-metadata.service", "usr/lib/systemd/system"),
        ("metadata-users", "usr/lib/kagemusha"),
    ):
        (tree / place).mkdir(parents=True)
        shutil.copy(PROJECT / "systemd" / program, tree / place)
    (tree / "etc/kagemusha").mkdir(parents=True)
    (tree / "etc/kagemusha/environment").write_text("KAGE_METADATA_USERS=daemon,nosuch\n")
    machine = Machine("db-01", tmp_path / "logs", disk=tmp_path / "disk")
    node = Box(machine, tree)
    machine.boot()
    try:
        node.boot()
        node.run("systemctl", "enable", "--now", "kagemusha-metadata", "systemd-networkd")
        rules = node.run("ip", "rule")
        assert "uidrange 1-4294967294 prohibit" in rules
        assert "uidrange 1-1 lookup main" in rules
        node.run("systemctl", "restart", "systemd-networkd")
        assert node.run("ip", "rule") == rules
        node.run("systemctl", "disable", "--now", "kagemusha-metadata")
        assert "uidrange" not in node.run("ip", "rule")
    finally:
        machine.power_off()
        node.close()


def test_unit_exposure_level_matches_documentation(capsys: pytest.CaptureFixture[str]) -> None:
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd isn't installed: run requirements/bootstrap.sh")
    unit = str(PROJECT / "systemd/kagemusha.service")
    argv = ("systemd-analyze", "security", "--offline=true", "--no-pager", unit)
    said = subprocess.run(argv, capture_output=True, text=True, check=True, timeout=60).stdout
    found = re.search(r"Overall exposure level.*: ([0-9.]+)", said)
    assert found, said
    with capsys.disabled():
        print(f"\nsystemd-analyze security kagemusha.service: {found[1]}")
    assert f"says {found[1]}" in (PROJECT / "docs/systemd.md").read_text()
