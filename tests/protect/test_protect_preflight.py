"""Tests what the plan of `kage protect` finds: other writers, a lack of room, owners and votes."""

import os
import subprocess
import sys
import time
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from agent.api.requests.hosts import HostReport
from agent.guided.hosts import system, writers
from agent.guided.hosts.tree_copy import TreeCopy
from agent.guided.hosts.tree_scan import Usage, measure
from agent.guided.steps import StepError
from agent.protect.data.migration import STAGING_DIRECTORY, require_room
from agent.protect.inspection import preflight
from agent.protect.inspection.application import Application
from agent.system.processes import procfs
from tests.apps import sftp_example
from tests.support.mountinfo import parse_mountinfo

# Unlike Python's mmap, the C library keeps no descriptor of a mapped file.
MAP = """import ctypes; file = os.open("data/file", os.O_RDWR)
ctypes.CDLL(None).mmap(None, ctypes.c_size_t(1), 3, 1, file, ctypes.c_long(0)); os.close(file)"""
ROOT_MOUNT = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n"
CONTAINER_ROOT = "1 0 0:50 / / rw - overlay overlay rw\n"


@pytest.mark.parametrize(
    ("code", "use"),
    [
        ("os.chdir('data')", "has its working directory in"),
        ("os.open('data', os.O_RDONLY)", "has opened the directory"),
        ("os.open('link', os.O_WRONLY)", "writes to"),
        (MAP, "has mapped"),
    ],
    ids=["shell", "directory", "link", "mapping"],
)
def test_process_that_could_keep_writing_is_refused_and_stays_alive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: str, use: str
) -> None:
    (data := tmp_path / "data").mkdir()
    (data / "file").write_text("x")
    (tmp_path / "link").symlink_to("data/file")
    monkeypatch.setattr(writers, "GRACE_S", 0)
    command = [sys.executable, "-Sc", f"import os\n{code}\nprint(flush=True); os.read(0, 1)"]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout
        assert process.stdout.readline()
        with pytest.raises(StepError, match=f"process {process.pid} .* {use} {data}"):
            writers.require_none([str(data)], ["app.service"])
        assert process.poll() is None


def test_short_jobs_are_awaited_and_a_container_is_tolerated_until_the_units_stop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    first, second = (writers.Holder(f"job {number}", "") for number in (1, 2))
    container = writers._process_holder(1, {1: "0::/machine.slice/libpod-53.scope"}, "writes")
    monkeypatch.setattr(time, "sleep", Mock())
    monkeypatch.setattr(writers, "_find_holders", Mock(side_effect=[[first], [second, container]]))
    assert writers.require_none(["/data"], ["app.service"]) == [container]
    monkeypatch.setattr(writers, "_find_holders", find := Mock(side_effect=[[first], [container], []]))
    assert (writers.require_none(["/data"]), find.call_count) == ([], 3)


@pytest.mark.parametrize(
    ("root", "mount", "is_found"),
    [
        (ROOT_MOUNT, "/srv/data/in /home/ftp rw", True),
        (CONTAINER_ROOT, "/srv/data /srv/data rw", True),
        (ROOT_MOUNT, "/srv/data /srv/data rw", False),  # ReadWritePaths= of a service.
        (ROOT_MOUNT, "/srv/data /backup ro", False),
        (ROOT_MOUNT, "/srv /other rw", False),
        (ROOT_MOUNT, "/srv/database /other rw", False),
    ],
)
def test_mount_counts_only_if_it_would_keep_writing_to_the_original(
    root: str, mount: str, *, is_found: bool
) -> None:
    view = writers._View(["/srv/data"], parse_mountinfo(ROOT_MOUNT))
    mounts = parse_mountinfo(f"{root}2 1 8:1 {mount} - ext4 /dev/sda1 rw")
    assert len(list(view.describe_mounts(mounts))) == is_found


@pytest.mark.parametrize(("propagation", "is_found"), [("master:1 ", False), ("", True)])
def test_copy_of_a_bind_mount_counts_unless_the_unmount_reaches_it(
    propagation: str, *, is_found: bool
) -> None:
    bind = "9:0 /files {}/srv/data rw - xfs /dev/md0 rw"
    own = parse_mountinfo(f"1 0 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n2 1 {bind.format('')}")
    foreign = parse_mountinfo(
        f"3 0 8:1 / /host ro {propagation}- ext4 /dev/sda1 rw\n4 3 {bind.format('/host')}"
    )
    assert len(list(writers._View(["/srv/data"], own, foreign).describe_mounts(foreign))) == is_found


def test_directory_is_found_under_its_path_in_a_container(monkeypatch: pytest.MonkeyPatch) -> None:
    view = writers._View(["/srv/data"], parse_mountinfo(ROOT_MOUNT))
    mounts = parse_mountinfo(f"{CONTAINER_ROOT}2 1 8:1 /srv /host rw - ext4 /dev/sda1 rw")
    assert view.aliases(mounts) == ["/host/data"]
    monkeypatch.setattr(writers, "read_mounts", lambda: parse_mountinfo(ROOT_MOUNT))
    monkeypatch.setattr(writers, "other_namespaces", lambda: [Mock(pids=[1], mounts=mounts)])
    assert "in /host/data only after" in writers.describe_private_mounts(["/srv/data"])[0]
    assert writers.describe_private_mounts(["/var/data"]) == []


def test_sparse_file_stays_sparse_and_counts_with_its_blocks(tmp_path: Path) -> None:
    (source := tmp_path / "source").mkdir()
    with (source / "image").open("wb") as file:
        for offset in (1 << 20, 5 << 20):
            file.seek(offset)
            file.write(os.urandom(5_000))
        file.truncate(16 << 20)
    TreeCopy(source, tmp_path / "copy", lambda _: None).copy_idle()
    assert (tmp_path / "copy/image").read_bytes() == (source / "image").read_bytes()
    assert (tmp_path / "copy/image").stat().st_blocks * 512 < 1 << 20
    assert 10_000 < measure(source).size < 1 << 20


def test_hard_link_counts_once_and_is_named_if_it_leaves_the_tree(tmp_path: Path) -> None:
    (data := tmp_path / "data").mkdir()
    (data / "file").write_bytes(os.urandom(100_000))
    (data / "link").hardlink_to(data / "file")
    usage = measure(data)
    assert (usage.size // 100_000, usage.inodes, usage.linked) == (1, 2, None)
    (data / "link").rename(tmp_path / "link")
    assert measure(data).linked == data / "file"


def test_mirror_needs_room_and_inodes_and_reuses_an_abandoned_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = SimpleNamespace(f_frsize=1_000, f_blocks=1_000, f_bavail=100, f_files=100, f_favail=10)
    monkeypatch.setattr(os, "statvfs", lambda _: disk)
    require_room(tmp_path, {"/data": Usage(80_000, 10)})
    for usage, lack in ((Usage(90_000, 1), "MB"), (Usage(1, 11), "inodes")):
        with pytest.raises(StepError, match=f"no room for /data: .* {lack} are needed"):
            require_room(tmp_path, {"/data": usage})
    (tmp_path / STAGING_DIRECTORY).mkdir()
    (tmp_path / STAGING_DIRECTORY / "file").write_bytes(os.urandom(50_000))
    require_room(tmp_path, {"/data": Usage(90_000, 11)})


def test_owner_with_another_id_is_refused_and_a_missing_one_is_noted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if os.geteuid() == 0:
        os.chown(tmp_path, 53, -1)
    uid = tmp_path.stat().st_uid
    assert system.local_accounts()["user root"] == 0
    monkeypatch.setattr(system, "local_accounts", lambda: {"user app": uid, "user other": uid + 1})

    def check(accounts: dict[str, int]) -> list[str]:
        usages, reports = {str(tmp_path): Usage(0, 0)}, {"b": HostReport(accounts=accounts)}
        return preflight.require_movable_data(Application(name="absent"), usages, reports)

    assert check({}) == check({"user app": uid, "user other": 1}) == []
    assert "not a local account on b" in check({"user root": 0})[0]
    with pytest.raises(StepError, match="the user app owns data") as raised:
        check({"user app": uid + 1})
    assert f"usermod --uid {uid} app" in raised.value.hint


@pytest.mark.parametrize(
    ("quorum", "peers", "has_arbiter", "remedy"),
    [
        ("majority", ["alive", "alive"], False, ""),
        ("majority", ["alive"], True, ""),
        ("none", ["alive"], False, ""),
        ("majority", ["alive", "lost"], False, "Start the agent on lost."),
        ("majority", ["alive"], False, "Add a witness or an arbiter."),
    ],
)
def test_plan_notes_that_a_takeover_would_lack_quorum(
    quorum: str, peers: list[str], remedy: str, *, has_arbiter: bool
) -> None:
    cluster, nodes = Mock(me="a"), [SimpleNamespace(name=name, standing=name) for name in ("self", *peers)]
    cluster.client.status.return_value = SimpleNamespace(quorum=quorum, nodes=nodes, arbiter=has_arbiter)
    notes = preflight.describe_missing_votes(cluster)
    assert [note.rpartition(". ")[2] for note in notes] == [remedy] * bool(remedy)


@pytest.mark.parametrize(
    ("unit", "points_to_example"), [("ssh.service", True), ("sshd.socket", True), ("dbus.service", False)]
)
def test_refusal_of_the_hosts_sshd_points_to_the_sftp_example(unit: str, *, points_to_example: bool) -> None:
    application = Mock(unit_names=[unit], paths=[])
    with pytest.raises(StepError, match="is needed on every node") as refusal:
        preflight.inspect_host(Mock(), application, "a")
    assert (sftp_example.PAGE in refusal.value.hint) == points_to_example


def test_part_of_a_directory_is_found_at_its_mount_point_in_a_container():
    view = writers._View(["/srv/data"], parse_mountinfo(ROOT_MOUNT))
    mounts = parse_mountinfo(f"{CONTAINER_ROOT}2 1 8:1 /srv/data/uploads /files rw - ext4 /dev/sda1 rw")
    assert view.aliases(mounts) == ["/files"]


@pytest.mark.parametrize(
    ("read_only", "image", "is_refused"),
    [(0, "image", True), (1, "image", False), (0, "gone (deleted)", False)],
)
def test_loop_device_is_refused_only_if_it_can_write_to_the_data(
    tmp_path, monkeypatch, read_only, image, is_refused
):
    for directory in (data := tmp_path / "data", loop := tmp_path / "block/loop7/loop"):
        directory.mkdir(parents=True)
    (data / "image").touch()
    (loop / "backing_file").write_text(f"{data / image}\n")
    (loop.parent / "ro").write_text(f"{read_only}\n")
    monkeypatch.setattr(writers, "BLOCK_DEVICES", tmp_path / "block")
    monkeypatch.setattr(writers, "_processes", tuple)
    monkeypatch.setattr(writers, "GRACE_S", 0)
    monkeypatch.setattr(writers, "POLL_INTERVAL_S", 0)
    with pytest.raises(StepError, match="/dev/loop7 uses") if is_refused else nullcontext():
        writers.require_none([str(data)])


def test_open_file_that_has_been_deleted_is_no_use_of_its_directory(tmp_path):
    process = os.getpid()
    with (tmp_path / "temporary").open("w"):
        assert list(writers._uses(process, [], [str(tmp_path)])) == [
            (f"writes to {tmp_path}/temporary", True)
        ]
        (tmp_path / "temporary").unlink()
        assert list(writers._uses(process, [], [str(tmp_path)])) == []


def test_writer_in_a_container_is_found_by_a_path_that_this_host_lacks(tmp_path, monkeypatch):
    (process := tmp_path / "7/fd").mkdir(parents=True)
    (tmp_path / "7/maps").touch()
    (process / "3").symlink_to(tmp_path / "7/maps")
    monkeypatch.setattr(procfs, "ROOT", str(tmp_path))
    monkeypatch.setattr(procfs, "read_link", lambda _, name: "/in-container/rows" if name == "fd/3" else "/")
    uses = writers._uses(7, ["/srv/data"], ["/in-container"])
    assert list(uses) == [("writes to /in-container/rows", True)]


def test_files_of_root_are_not_attributed_to_the_application(tmp_path, monkeypatch):
    monkeypatch.setattr(Path, "lstat", lambda _: SimpleNamespace(st_uid=0, st_gid=53))
    monkeypatch.setattr(system, "local_accounts", lambda: {"user root": 0, "group app": 53})
    assert preflight._find_owners([str(tmp_path)]) == {"group app": 53}


def test_filesystem_that_reports_no_inodes_has_enough_of_them(tmp_path, monkeypatch):
    disk = SimpleNamespace(f_frsize=1_000, f_blocks=1_000, f_bavail=100, f_files=0, f_favail=0)
    monkeypatch.setattr(os, "statvfs", lambda _: disk)
    require_room(tmp_path, {"/data": Usage(1, 11)})
    disk.f_files = 100  # The same count of free inodes now means that all are in use.
    with pytest.raises(StepError):
        require_room(tmp_path, {"/data": Usage(1, 11)})
