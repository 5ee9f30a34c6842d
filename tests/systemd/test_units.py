"""Tests of what happens to applications when systemd restarts or stops the agent (see
docs/reference/systemd.md).
"""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.machines.machine import PROJECT, Machine, wait_until
from tests.support.capabilities import SYSTEMD, program, require
from tests.systemd.systemd_container import TIMEOUT_S, SystemdContainer
from tests.systemd.unit_cluster import NODES, Cluster, cluster

__all__ = ["cluster"]  # Re-export the fixture.


def signal_and_await_restart(node: SystemdContainer, number: str) -> None:
    """Send the agent a signal that kills or stops it, and wait until systemd has restarted the agent."""
    was = node.unit_property("kagemusha", "MainPID")
    node.run("kill", f"-{number}", was)
    wait_until(
        lambda: node.unit_property("kagemusha", "MainPID") not in (was, "0"), TIMEOUT_S, "it is back", 0.1
    )
    wait_until(
        lambda: node.unit_property("kagemusha", "ActiveState") == "active", TIMEOUT_S, "it is ready", 0.1
    )


@pytest.mark.cluster
@pytest.mark.timeout(1_800)
def test_applications_survive_agent_restart_and_move_on_host_shutdown(cluster: Cluster) -> None:
    node, peer = cluster.boxes["db-01"], cluster.boxes["db-02"]
    till = cluster.application_pid("db-01")
    group = "/sys/fs/cgroup/kagemusha.slice/kagemusha-apps.service/till.resource"
    wait_until(
        lambda: str(till) in node.run("cat", f"{group}/cgroup.procs"),
        TIMEOUT_S,
        "the application is in a control group of its own",
        0.2,
    )

    job = cluster.job_pid("db-01")

    signal_and_await_restart(node, "KILL")
    cluster.wait_runs_on("db-01", "db-01")
    node.run("systemctl", "restart", "kagemusha")
    node.run("systemctl", "reload", "kagemusha")
    cluster.wait_runs_on("db-01", "db-01")
    assert cluster.application_pid("db-01") == till
    assert cluster.logged_actions("db-01") == ["restore"]
    assert cluster.job_pid("db-01") == job
    assert peer.unit_property("kagemusha-active@shop.target", "ActiveState") == "inactive"

    peer.run("kage", "in-service", "shop", "--node", "db-02")
    assert cluster.logged_actions("db-01") == ["restore", "job-ended", "remove"]
    assert cluster.job_pid("db-02")
    peer.run("kage", "is-active", "shop")

    # The systemd watchdog detects the hang. Without quorum, the peer may take over in the meantime.
    signal_and_await_restart(peer, "STOP")
    active = cluster.wait_agreed()
    other = next(each for each in NODES if each != active)
    cluster.boxes[active].shut_down("poweroff")
    assert cluster.logged_actions(active)[-1] == "remove"
    cluster.wait_runs_on(other, other)


@pytest.mark.cluster
@pytest.mark.timeout(600)
def test_metadata_access_rules_survive_networkd_restart(tmp_path: Path) -> None:
    require(SYSTEMD)
    tree = tmp_path / "tree"
    for name, place in (
        ("kagemusha-metadata.service", "usr/lib/systemd/system"),
        ("metadata-users", "usr/lib/kagemusha"),
    ):
        (tree / place).mkdir(parents=True)
        shutil.copy(PROJECT / "systemd" / name, tree / place)
    (tree / "etc/kagemusha").mkdir(parents=True)
    (tree / "etc/kagemusha/environment").write_text("KAGE_METADATA_USERS=daemon,nosuch\n")
    machine = Machine("db-01", tmp_path / "logs", disk=tmp_path / "disk")
    node = SystemdContainer(machine, tree)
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
    require(program("systemd-analyze"))
    unit = str(PROJECT / "systemd/kagemusha.service")
    argv = ("systemd-analyze", "security", "--offline=true", "--no-pager", unit)
    said = subprocess.run(argv, capture_output=True, text=True, check=True, timeout=60).stdout
    found = re.search(r"Overall exposure level.*: ([0-9.]+)", said)
    assert found, said
    with capsys.disabled():
        print(f"\nsystemd-analyze security kagemusha.service: {found[1]}")
    assert f"exposure level of {found[1]}" in (PROJECT / "docs/reference/systemd.md").read_text()
