"""The work of `kage unprotect` on its host: which files it copies and replaces, and what starts at boot."""

import shutil
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from agent.guided.hosts.removal import move_record_path
from agent.guided.steps import StepError
from agent.protect.unprotect import boot, data, inventory, moved_database
from agent.protect.unprotect.moved_database import Origin, find_origin
from recovery_kits.systemd import guard
from tests.protect.unprotect.test_unprotect import UNIT, contents, describe, directory, stage
from tests.protect.unprotect.test_unprotect_command import SERVICE, scene

__all__ = ["directory", "scene"]

MOVED = Path("/mnt/app/data")
IDLE = {"ActiveState": "inactive"}


def mirror(name, point):
    point.mkdir(exist_ok=True)
    mount = {"kit": "filesystem", "depends_on": [name], "device": f"/dev/md/{name}", "mount_point": point}
    return {name: {"kit": "mirror", "disk": f"/dev/disk/by-id/{name}"}, f"{name}-fs": mount}


def bind(source, target="/srv/app"):
    keys = {"kit": "filesystem", "type": "none", "options": "bind", "depends_on": ["one-fs"]}
    return {**keys, "device": source, "mount_point": target}


def test_inventory_copies_a_second_mirror_that_has_no_bind_mount(tmp_path):
    one, two = tmp_path / "one", tmp_path / "two"
    (one / "files").mkdir(parents=True)
    handover = describe(tmp_path, **mirror("one", one), **mirror("two", two), files=bind(one / "files"))
    copies = {item.source: item.target for item in handover.directories}
    assert copies == {str(one / "files"): "/srv/app", str(two): str(two)}


def test_inventory_copies_a_mirror_once_if_its_root_is_bind_mounted(tmp_path):
    (tmp_path / "rows").touch()
    handover = describe(tmp_path, **mirror("one", tmp_path), files=bind(tmp_path))
    assert [item.target for item in handover.directories] == ["/srv/app"]


def test_inventory_refuses_a_bind_mount_from_outside_the_mirrors(tmp_path):
    with pytest.raises(StepError, match="files: mount it on one node only"):
        describe(tmp_path, **mirror("one", tmp_path / "one"), files=bind(tmp_path / "elsewhere"))


def test_inventory_does_not_take_a_mounted_image_on_the_mirror_for_a_directory(tmp_path):
    image = {**bind(tmp_path / "disk.img"), "type": "ext4", "options": "loop"}
    with pytest.raises(StepError, match="image: mount it on one node only"):
        describe(tmp_path, **mirror("one", tmp_path), image=image)


def test_inventory_skips_the_nfs_state_only_on_the_mirror_that_has_it(tmp_path, monkeypatch):
    monkeypatch.setattr(inventory, "read_host_exports", lambda skip: ())
    one, two = tmp_path / "one", tmp_path / "two"
    server = {
        "kit": "nfs",
        "depends_on": ["one-fs"],
        "exports": [f"{one}/share 10.0.1.0/24(rw)"],
        "state": one / "nfs-state",
    }
    handover = describe(tmp_path, **mirror("one", one), **mirror("two", two), server=server)
    skips = {item.source: "nfs-state" in item.skip for item in handover.directories}
    assert skips == {str(one): True, str(two): False}


def test_inventory_accepts_a_target_group_only_if_the_node_stays_registered(tmp_path):
    group = "arn:aws:elasticloadbalancing:ap-northeast-1:123456789012:targetgroup/app/0123456789abcdef"
    keys = {
        "kit": "target-group",
        "target_groups": [group],
        "port": 443,
        "instances": ["i-0123456789abcdef0"],
    }
    handover = describe(tmp_path, unit=UNIT, targets={**keys, "deregister_on_remove": False})
    assert "a stays registered in the target groups of targets." in handover.notes
    with pytest.raises(StepError, match="set deregister_on_remove = false"):
        describe(tmp_path, unit=UNIT, targets={**keys, "deregister_on_remove": True})


def test_target_inside_another_target_is_refused(directory):
    inner = replace(directory, target=f"{directory.target}/uploads")
    with pytest.raises(StepError, match="uploads is mounted inside"):
        data.require_room([directory, inner], [])


@pytest.mark.parametrize("name", ["", "uploads"])
def test_target_with_a_mount_is_refused_unless_the_cluster_unmounts_it(directory, monkeypatch, name):
    point = str(Path(directory.target, name))
    monkeypatch.setattr(data, "read_mounts", lambda: [SimpleNamespace(mount_point=point)])
    assert data.require_room([directory], [point]) > 0
    with pytest.raises(StepError, match="the host has its own mount"):
        data.require_room([directory], [])


def test_link_in_place_of_an_earlier_copy_is_neither_counted_nor_followed(directory, monkeypatch):
    Path(directory.source, "large").write_bytes(b"x" * 600_000)
    Path(directory.target).with_name(".local.unprotect").symlink_to(directory.source)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=data.RESERVE_BYTES + 500_000))
    with pytest.raises(StepError, match="are free"):
        data.require_room([directory], [])
    data.discard([directory])
    assert contents(directory.source)["rows"] == "current"


def test_foreign_directory_with_the_former_staging_name_is_not_installed(directory):
    staged = stage(directory)
    (foreign := Path(directory.target).with_name(".local.unprotect")).mkdir()
    data.install(staged)
    assert (contents(directory.target), foreign.exists()) == (contents(directory.source), True)


def test_volume_keeps_its_files_if_the_copy_is_not_the_complete_one(directory):
    volume = replace(directory, is_volume=True)
    before = contents(volume.target)
    stage(volume)
    with pytest.raises(StepError, match="is missing"):
        data.install(volume)
    assert contents(volume.target) == before


@pytest.mark.parametrize(
    ("path", "is_running", "result"),
    [(MOVED, False, "found"), (MOVED, True, "refused"), (Path("/mnt/app/other"), False, "unknown")],
)
def test_moved_database_returns_only_to_its_own_idle_unit(scene, path, is_running, result):
    origin = Origin(kit="mariadb", unit="mariadb.service", data=str(scene.local))
    (record := move_record_path(scene.state_dir, "app")).parent.mkdir()
    record.write_bytes(msgspec.json.encode(origin))
    scene.units[origin.unit] = {} if is_running else IDLE
    if result == "refused":
        with pytest.raises(StepError, match="runs another database"):
            find_origin("app", "mariadb", path, scene.state_dir)
    else:
        assert find_origin("app", "mariadb", path, scene.state_dir) == (origin if result == "found" else None)


@pytest.mark.parametrize(
    ("former", "unit"), [("/db/two", "postgresql@16-two.service"), ("/db/x", ""), ("", "")]
)
def test_debian_cluster_is_identified_by_its_former_data_directory(tmp_path, monkeypatch, former, unit):
    monkeypatch.setattr(moved_database, "CONFIGS", tmp_path / "etc")
    files = {
        "etc/16/bare": "",
        "etc/16/one": "data_directory = '/db/one'",
        "etc/16/two": "data_directory = '/db/two'",
        "data": f"# Disabled by kage protect: data_directory = '{former}'" if former else "",
    }
    for name, text in files.items():
        (tmp_path / name).mkdir(parents=True)
        (tmp_path / name / "postgresql.conf").write_text(text)
    origin = moved_database._find_debian_cluster(tmp_path / "data")
    assert (origin and (origin.unit, origin.data)) == ((unit, former) if unit else None)


@pytest.mark.parametrize(
    ("units", "arguments", "is_found"),
    [
        (["mariadb.service"], "", True),
        (["mariadb.service"], "--datadir=/srv/other", False),
        (["mariadb.service"], "--defaults-file=/etc/other.cnf", False),
        (["mariadb.service", "mariadb@other.service"], "", False),
        ([], "", False),
    ],
)
def test_packaged_server_is_the_origin_only_if_its_directory_is_unambiguous(
    scene, monkeypatch, units, arguments, is_found
):
    monkeypatch.setattr(moved_database, "find_units", lambda *_: units)
    monkeypatch.setattr(moved_database, "find_program", lambda name: name)
    monkeypatch.setattr(moved_database.host, "run", lambda *_: "datadir   /var/lib/mysql/\n")
    scene.units["mariadb.service"] = IDLE | {"ExecStart": f"mariadbd {arguments}"}
    origin = find_origin("app", "mariadb", MOVED, scene.state_dir)
    assert (origin and origin.data) == ("/var/lib/mysql/" if is_found else None)


def test_postgresql_settings_return_without_links_and_leave_other_files_alone(tmp_path):
    source, etc = tmp_path / "data", tmp_path / "etc"
    for path, text in (
        (source / "pg_hba.conf", "rules"),
        (etc / "start.conf", "auto"),
        (tmp_path / "key", "x"),
    ):
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
    (source / "link.conf").symlink_to(tmp_path / "key")
    moved_database.restore_postgresql_config(source, etc / "postgresql.conf")
    assert contents(etc) == {"pg_hba.conf": "rules", "start.conf": "auto"}
    assert [path.name for path in source.iterdir()] == ["link.conf"]


@pytest.mark.parametrize(("kind", "problems"), [("simple", 1), ("oneshot", 0)])
def test_unit_that_ends_after_its_start_is_reported_unless_it_is_a_oneshot(scene, kind, problems):
    scene.units[SERVICE] = IDLE | {"Type": kind}
    assert len(list(boot.start([SERVICE]))) == problems


def test_service_that_its_timer_starts_is_not_enabled(scene):
    scene.units[SERVICE] = {"TriggeredBy": "app.timer"}
    assert list(boot.enable([SERVICE, "app.timer"])) == []
    assert [words for words in scene.log if "enable" in words] == ["systemctl enable app.timer"]
    assert not guard.UNITS.exists()


@pytest.mark.parametrize(
    ("state", "file", "wanted_by", "result"),
    [
        ("static", "/opt/app.service", "", "linked"),
        ("static", "/opt/app.service", "other.target", "pulled in"),
        ("transient", "/run/systemd/transient/app.service", "", "reported"),
        ("static", "", "", "reported"),
    ],
)
def test_unit_that_cannot_be_enabled_is_linked_to_the_boot_target_or_reported(
    scene, state, file, wanted_by, result
):
    scene.units[SERVICE] = {"UnitFileState": state, "FragmentPath": file, "WantedBy": wanted_by}
    assert len(list(boot.enable([SERVICE]))) == (result == "reported")
    assert (guard.UNITS / "multi-user.target.wants" / SERVICE).is_symlink() == (result == "linked")


def test_copy_is_not_deleted_through_a_directory_that_others_can_enter(directory, private_directory):
    staged = stage(directory)
    private_directory.chmod(0o777)
    with pytest.raises(StepError, match="only root can enter"):
        data.discard([staged])
    assert data.staging_path(staged).exists()


def test_old_entries_of_a_volume_are_durably_moved_before_their_directory_is_renamed(directory, monkeypatch):
    def rename(source, target):
        assert durable[-1:] == [before]
        source.rename(target)

    volume = stage(replace(directory, is_volume=True))
    before, durable = contents(volume.target), []
    partial = Path(volume.target, f"{data.BACKUP_SUFFIX}-partial")
    monkeypatch.setattr(data, "_flush", lambda _: partial.exists() and durable.append(contents(partial)))
    monkeypatch.setattr(data, "rename", rename)
    data.install(volume)
    assert contents(volume.target) == contents(volume.source)
    assert list(map(contents, data.list_backups([volume]))) == [before]
