"""Tests which holders of a filesystem prevent a planned move, with fake process and mount tables."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.system.processes import procfs
from recovery_kits.contract import Finding
from recovery_kits.filesystem import applications, obstacles
from recovery_kits.filesystem.namespaces import Propagation
from recovery_kits.linux.obstacles import StopScope
from recovery_kits.testing import tools
from tests.kits.fakes import ScriptedRunner
from tests.support.fake_proc import format_stat
from tests.support.mountinfo import parse_mountinfo

MOUNTS = """\
22 1 259:1 / / rw shared:1 - ext4 /dev/root rw
36 22 259:71 / /mnt/data rw shared:7 - ext4 /dev/nvme71n1 rw
"""
AGENT, DAEMON, WORKER, DETACHED, WRAPPER, CLIENT, SCRIPT, BYSTANDER = range(100, 108)
PROCESSES = {  # The name, parent and control group of each process.
    1: ("systemd", 0, "init.scope"),
    AGENT: ("kagemusha", 1, "kagemusha.service"),
    DAEMON: ("httpd", 1, "web.service"),
    WORKER: ("httpd", DAEMON, "worker.scope"),
    DETACHED: ("rotatelogs", 1, "web.service"),
    WRAPPER: ("sh", 1, "wrapper.service"),
    CLIENT: ("docker", WRAPPER, "wrapper.service"),
    SCRIPT: ("server", AGENT, "kagemusha.service"),
    BYSTANDER: ("cron", 1, "cron.service"),
}


@pytest.fixture(autouse=True)
def fake_kernel_tables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for pid, (name, parent, group) in PROCESSES.items():
        (process := tmp_path / "proc" / str(pid)).mkdir(parents=True)
        (process / "comm").write_text(f"{name}\n")
        (process / "stat").write_text(format_stat(pid, name, parent_pid=parent))
        (process / "cgroup").write_text(f"0::/{group}\n")
    monkeypatch.setattr(procfs, "ROOT", str(tmp_path / "proc"))
    monkeypatch.setattr(applications, "os", SimpleNamespace(getpid=lambda: AGENT))
    monkeypatch.setattr(obstacles, "read_mounts", lambda: parse_mountinfo(MOUNTS))
    monkeypatch.setattr(obstacles, "other_namespaces", list)
    monkeypatch.setattr(obstacles, "SWAPS", tmp_path / "swaps")
    monkeypatch.setattr(obstacles, "NFS_EXPORTS", tmp_path / "exports")
    monkeypatch.setattr(obstacles, "BLOCK_DEVICES", tmp_path / "block")


def dependent(kind: str, *pids: int, unit_properties: str = "", **traits: Any) -> Any:
    """Return a stand-in for the kit of a resource that depends on the filesystem."""
    run = ScriptedRunner()
    run.respond("systemctl", "show", response=unit_properties)
    return SimpleNamespace(
        kind=kind,
        tools=tools(run),
        parameters=SimpleNamespace(unit="web.service"),
        processes=lambda: pids,
        **{"is_application": True, "aws_services": ()} | traits,
    )


def find_obstacles(*dependents: Any) -> list[Finding]:
    mount, scope = parse_mountinfo(MOUNTS)[1], StopScope(dependents, dependents)
    return asyncio.run(obstacles.find_obstacles(mount, scope, is_block_device=True))


@pytest.mark.parametrize(
    ("pid", "relatives"),
    [(DAEMON, {DAEMON, WORKER, DETACHED}), (SCRIPT, {SCRIPT})],
    ids=["own-control-group", "control-group-of-agent"],
)
def test_application_includes_descendants_and_own_control_group(pid: int, relatives: set[int]) -> None:
    assert applications.with_relatives([pid]) == relatives


@pytest.mark.parametrize(
    ("kit", "is_certain"),
    [
        pytest.param(dependent("ip", is_application=False), True, id="address"),
        pytest.param(dependent("route", aws_services=("ec2",)), True, id="aws-resource"),
        pytest.param(dependent("nfs"), True, id="nfs-export"),
        pytest.param(dependent("postgresql", DAEMON), True, id="database"),
        pytest.param(dependent("postgresql"), False, id="unknown-processes"),
        pytest.param(dependent("container", CLIENT), True, id="container"),
        pytest.param(dependent("ocf", DAEMON), False, id="unknown-stop-action"),
        pytest.param(dependent("systemd", DAEMON, unit_properties="BoundBy=\n"), True, id="plain-unit"),
        pytest.param(dependent("systemd", WRAPPER), False, id="unit-that-runs-docker"),
        pytest.param(
            dependent(
                "systemd",
                DAEMON,
                unit_properties="ExecStop={ path=/bin/kill ; argv[]=kill ; ignore_errors=no }\n",
            ),
            True,
            id="unit-that-signals-itself",
        ),
        pytest.param(
            dependent(
                "systemd",
                DAEMON,
                unit_properties="ExecStop={ path=/opt/stop ; argv[]=stop ; ignore_errors=no }\n",
            ),
            False,
            id="unit-with-stop-program",
        ),
    ],
)
def test_obstacle_is_certain_unless_stop_of_dependent_may_release_it(kit: Any, is_certain: bool) -> None:
    obstacles.SWAPS.write_text("/mnt/data/swap file 1024\n")
    assert [finding.certain for finding in find_obstacles(kit)] == [is_certain]


@pytest.mark.parametrize(("limit", "is_certain"), [(10, True), (9, False)])
def test_obstacle_is_uncertain_if_the_stop_script_is_too_long_to_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: int, is_certain: bool
) -> None:
    monkeypatch.setattr(applications, "_MAX_SCRIPT_BYTES", limit)
    obstacles.SWAPS.write_text("/mnt/data/swap file 1024\n")
    kit = dependent("generic", DAEMON)
    kit.parameters.remove = tmp_path / "remove"
    kit.parameters.remove.write_text("kill 4711\n")
    assert [finding.certain for finding in find_obstacles(kit)] == [is_certain]


@pytest.mark.parametrize(
    ("source", "point", "is_obstacle"),
    [
        ("/dev/loop7", "/mnt/image", True),
        ("/dev/loop7p1", "/mnt/image", True),
        ("/dev/loop7p1", "/mnt/data/image", False),
        ("/dev/loop71", "/mnt/image", False),
    ],
)
def test_autoclear_loop_device_is_obstacle_only_if_mounted_outside_filesystem(
    monkeypatch: pytest.MonkeyPatch, source: str, point: str, is_obstacle: bool
) -> None:
    (folder := obstacles.BLOCK_DEVICES / "loop7/loop").mkdir(parents=True)
    (folder / "backing_file").write_text("/mnt/data/disk.img\n")
    (folder / "autoclear").write_text("1\n")
    mounts = parse_mountinfo(f"{MOUNTS}40 22 7:7 / {point} rw - ext4 {source} rw\n")
    monkeypatch.setattr(obstacles, "read_mounts", lambda: mounts)
    assert bool(find_obstacles()) is is_obstacle


@pytest.mark.parametrize(
    ("parent", "is_removed"),
    [
        ("50 1 259:1 / / rw master:1 - ext4 /dev/root rw", True),
        ("50 1 259:1 / / rw - ext4 /dev/root rw", False),
        ("50 1 259:1 / / rw shared:9 - ext4 /dev/root rw", False),
        ("50 1 259:1 / / rw master:9 - ext4 /dev/root rw", True),
        ("", True),
    ],
    ids=["slave", "private", "unrelated-peer-group", "slave-of-invisible-group", "hidden-by-chroot"],
)
def test_unmount_is_assumed_to_reach_other_namespace_unless_tables_disprove_it(
    parent: str, is_removed: bool
) -> None:
    local = parse_mountinfo(MOUNTS)
    foreign = parse_mountinfo(f"{parent}\n51 50 259:71 / /mnt/data rw - ext4 /dev/nvme71n1 rw\n")
    assert Propagation([*local, *foreign], [local[1]]).removes(foreign[-1]) is is_removed
