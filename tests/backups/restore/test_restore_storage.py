"""The layout of a restore, and its checks of volumes, devices and backups, without AWS or real mounts."""

import asyncio
import errno
import io
import shlex
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from agent.api.reports.backup_view import Backup
from agent.aws.errors import AwsError, error_from_response
from agent.backups.manifest import MANIFEST, BackupManifest
from agent.backups.policy import TEMPORARY
from agent.backups.restore import account, copies, formatting, inspection, sandbox, staging
from agent.backups.restore.account import DEVICE_NAMES, INSTANCE, Account
from agent.backups.restore.copies import Copy, DamagedBackupError
from agent.backups.restore.exchange import Exchange
from agent.backups.restore.layout import read_layout
from agent.backups.restore.staging import StagedCopy, Tree
from agent.guided import host
from agent.guided.hosts.tree_scan import Usage
from agent.guided.steps import StepError
from agent.system.files import file_labels
from tests.backups.restore.test_restore_volumes import FILESYSTEM, TAG, layout_of
from tests.protect.unprotect.test_unprotect import CLUSTER, UNIT, hierarchy
from tests.protect.unprotect.test_unprotect_command import read_config, skip_waits
from tests.protect.unprotect.test_unprotect_host import bind

BACKUP = Backup(
    id="snap-1", hierarchy="", region="", taken_time=0, state="complete", snapshots={TAG: "snap-1"}
)


def mirror(name, point, *others):
    mount = {"kit": "filesystem", "device": f"/dev/md/{name}", "mount_point": point}
    disk = {"kit": "mirror", "disk": f"/dev/disk/by-id/{name}"}
    return {name: disk, f"{name}-fs": {**mount, "depends_on": [name, *others]}}


def layout_with(node="a", before="", **resources):
    text = CLUSTER + before + hierarchy("app", **mirror("one", "/mnt/one"), **resources)
    return read_layout(read_config(text), "app", node)


def test_layout_ignores_an_earlier_hierarchy_of_other_nodes():
    other = hierarchy("web", web=UNIT).replace('["a", "b"]', '["b", "c"]')
    assert layout_with(before=other).roots == {"one": Path("/mnt/one")}


def test_layout_is_refused_on_a_node_outside_the_hierarchy():
    with pytest.raises(StepError, match="c cannot run app"):
        layout_with("c")


def test_mirror_that_is_mounted_only_after_a_user_of_another_is_refused():
    with pytest.raises(StepError, match="depends on no resource that uses another mirror"):
        layout_with(unit={**UNIT, "depends_on": ["one-fs"]}, **mirror("two", "/mnt/two", "unit"))


def test_layout_has_only_the_bind_mounts_from_its_mirrors():
    layout = layout_with(
        files=bind("/mnt/one/files"),
        foreign=bind("/opt/files", "/srv/foreign"),
        image={**bind("/mnt/one/disk.img", "/srv/image"), "type": "ext4", "options": "loop"},
    )
    assert layout.binds == [(Path("/mnt/one/files"), Path("/srv/app"))]
    located = [layout.locate(Path("/mnt/one", name)) for name in ("files/rows", "notes")]
    assert located == [Path("/srv/app/rows"), Path("/mnt/one/notes")]


@pytest.mark.parametrize(
    ("original_size", "needed", "fits"), [(1_000, 950, True), (2_000, 850, True), (2_000, 950, False)]
)
def test_smaller_device_must_have_room_for_the_files(tmp_path, original_size, needed, fits):
    (device := tmp_path / "disk").write_bytes(bytes(1_000))
    with nullcontext() if fits else pytest.raises(StepError, match="has no room"):
        formatting.require_room(str(device), Usage(size=needed, inodes=1), original_size)


@pytest.fixture
def programs(monkeypatch):
    monkeypatch.setattr(host, "run", run := Mock(return_value=""))
    return run


def test_link_in_a_backup_does_not_lead_a_mount_to_the_host(tmp_path, programs):
    (tmp_path / "host").mkdir()
    (tmp_path / "base/mnt/one").mkdir(parents=True)
    (tmp_path / "base/mnt/one/wal").symlink_to(tmp_path / "host")
    layout = layout_with(**mirror("two", "/mnt/one/wal", "one-fs"))
    opened = {tag: Copy(f"copy-of-{tag}", "xfs") for tag in layout.roots}
    with pytest.raises(DamagedBackupError, match="behind a symbolic link"):
        copies.mount_copies(layout, opened, tmp_path / "base", "restore")
    assert not any("copy-of-two" in call.args for call in programs.call_args_list)


def test_volume_without_a_replica_is_a_damaged_backup(tmp_path, programs):
    (image := tmp_path / "blank-volume").write_bytes(bytes(65_536))
    with (
        pytest.raises(DamagedBackupError, match="has no replica of one"),
        copies.open_copies({"one": image}, "shop"),
    ):
        pass


@pytest.fixture
def launch(monkeypatch):
    """Replace the process of the sandbox with one that has already exited."""
    monkeypatch.setattr(sandbox, "find_program", lambda name: name)
    monkeypatch.setattr(sandbox, "subprocess", Mock(Popen=(popen := Mock(return_value=Mock(returncode=0)))))
    return popen


def run_sandbox(layout, *tags):
    opened = {tag: Copy(f"copy-of-{tag}", "xfs") for tag in tags}
    return sandbox.run_test(layout, opened, None, timeout_s=60, is_owner=lambda: False)[0]


def test_sandbox_that_cannot_be_set_up_does_not_fail_the_backup(launch):
    launch.return_value.returncode = 1
    with pytest.raises(StepError, match="cannot set up the namespaces"):
        run_sandbox(layout_with(), "one")


@pytest.mark.parametrize("present", ["one", "two"])
def test_sandbox_binds_a_directory_only_if_the_backup_has_its_mirror(launch, present):
    layout = layout_with(**mirror("two", "/mnt/two"), files=bind("/mnt/one/files"))
    assert run_sandbox(layout, present) == "passed"
    script = launch.call_args.args[0][-1]
    assert (shlex.join(("mount", "--bind", "/mnt/one/files", "/srv/app")) in script) == (present == "one")


def test_file_that_is_shorter_than_its_size_fails_the_copy(tmp_path):
    (source := tmp_path / "source").mkdir()
    (source / "table").write_text("rows")
    tree = Tree(source, ())
    chunks = list(tree.split())
    (source / "table").write_text("ro")
    tree.split = lambda *_: iter(chunks)
    with pytest.raises(OSError, match="shorter than its size"):
        StagedCopy(tree, tmp_path / "target", "snap-1").run(tuple, lambda *_: None)


def test_read_error_in_a_sparse_file_is_not_taken_for_a_hole(tmp_path, monkeypatch):
    class DamagedFile(io.BytesIO):
        def seek(self, *_arguments):
            raise OSError(errno.EIO, "Input/output error")

    with (tmp_path / "sparse").open("wb") as file:
        file.truncate(1 << 20)
    tree = Tree(tmp_path, ())
    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", lambda *_, **__: DamagedFile())
        with pytest.raises(OSError, match="Input/output error"):
            list(tree.split())


@pytest.mark.parametrize("has_places", [False, True])
def test_policy_labels_the_entries_of_a_copy_but_not_its_root(tmp_path, monkeypatch, has_places):
    (tmp_path / "source/db").mkdir(parents=True)
    labels = {}
    monkeypatch.setattr(file_labels.Policy, "find_label", lambda _, path, _mode: f"label of {path}")
    monkeypatch.setattr(
        staging, "copy_metadata", lambda _, target, find: labels.update({target.name: find()})
    )
    locate = Path("/srv").joinpath if has_places else None
    StagedCopy(Tree(tmp_path / "source", ()), tmp_path / "root", "snap-1", locate).run(tuple, lambda *_: None)
    assert labels == {"root": None, "db": "label of /srv/db" if has_places else None}


def test_new_filesystem_is_labelled_without_the_directories_that_it_lacks(tmp_path, monkeypatch):
    monkeypatch.setattr(file_labels, "is_enabled", lambda: True)
    for name in ("read_label", "label_new"):
        monkeypatch.setattr(file_labels, name, lambda _: None)
    monkeypatch.setattr(file_labels, "write_label", write := Mock())
    Exchange(replace(layout_with(), roots={"one": tmp_path})).label_new_filesystems()
    assert [call.args[0] for call in write.call_args_list] == [tmp_path]


@pytest.mark.parametrize(("name", "warns"), [("srv", True), ("srv/files", True), ("srv/cache", False)])
def test_other_owner_is_reported_only_for_a_main_directory(tmp_path, monkeypatch, name, warns):
    (tmp_path / name).mkdir(parents=True)
    monkeypatch.setattr(Path, "is_mount", lambda _: True)
    layout = replace(layout_with(), binds=[(tmp_path / "srv/files", Path("/srv/app"))])
    entry = (tree := Tree(tmp_path, ())).entries[Path(name)]
    tree.entries[Path(name)] = entry._replace(uid=entry.uid + 1)
    assert len(inspection.compare_host(layout, {tmp_path: tree})) == warns


@pytest.mark.parametrize(("installed", "warns"), [({"app": "2"}, True), ({"app": "1"}, False), ({}, False)])
def test_package_is_reported_only_if_its_version_is_known_to_differ(tmp_path, monkeypatch, installed, warns):
    monkeypatch.setattr(inspection, "list_packages", AsyncMock(return_value=installed))
    tables = {"resource": {"unit": UNIT}}
    manifest = BackupManifest(cluster="shop", hierarchy="app", tables=tables, packages={"app": "1"})
    (tmp_path / MANIFEST).parent.mkdir()
    (tmp_path / MANIFEST).write_bytes(msgspec.json.encode(manifest))
    assert len(inspection.compare_host(layout_with(), {tmp_path: Tree(tmp_path, ())})) == warns


class Ec2:
    """An account in which every change takes effect at once, unless its operation has an error code."""

    def __init__(self):
        self.volumes, self.errors, self.devices = {}, {}, []

    def add(self, name, tags):
        tags = [{"Key": key, "Value": value} for key, value in tags.items()]
        self.volumes[name] = {
            "VolumeId": name,
            "State": "available",
            "Tags": tags,
            "CreateTime": datetime.now(UTC),
        }

    async def identity(self):
        return SimpleNamespace(instance_id="i-1", availability_zone="a")

    async def ec2(self, operation, **parameters):
        if code := self.errors.pop(operation, None):
            raise error_from_response("ec2", operation, code, text="injected", status=400)
        if operation == "create_volume":
            self.add("vol-new", {})
        elif operation == "attach_volume":
            self.volumes[parameters["VolumeId"]]["State"] = "in-use"
        elif operation == "delete_volume":
            del self.volumes[parameters["VolumeId"]]
        wanted = next(
            (item["Values"] for item in parameters.get("Filters", ()) if item["Name"] == "volume-id"), None
        )
        instance = {"BlockDeviceMappings": [{"DeviceName": name} for name in self.devices]}
        return {
            "VolumeId": "vol-new",
            "Volumes": [volume for name, volume in self.volumes.items() if wanted in (None, [name])],
            "Snapshots": [{"SnapshotId": "snap-1"}],
            "Reservations": [{"Instances": [instance]}],
        }


@pytest.fixture
def ec2(monkeypatch, tmp_path):
    skip_waits(monkeypatch)
    monkeypatch.setattr(account, "device_link", lambda _: tmp_path)
    ec2 = Ec2()
    with asyncio.Runner() as runner:
        ec2.account = Account(runner, ec2, *layout_of(FILESYSTEM))
        yield ec2


def test_restored_volume_that_has_become_a_replica_is_not_deleted(ec2):
    for name in ("vol-01", "vol-02", "vol-abandoned"):
        ec2.add(name, {TEMPORARY: "files", INSTANCE: "i-1"})
    ec2.account.delete_abandoned("db-01", [])
    assert list(ec2.volumes) == ["vol-01", "vol-02"]


@pytest.mark.parametrize(
    ("operation", "code", "is_repeated"),
    [
        ("attach_volume", "InvalidVolume.NotFound", True),
        ("attach_volume", "IncorrectState", True),
        ("attach_volume", "InvalidParameterValue", False),
        ("create_volume", "VolumeLimitExceeded", False),
    ],
)
def test_call_is_repeated_only_if_the_view_of_ec2_may_be_stale(ec2, operation, code, is_repeated):
    ec2.errors[operation] = code
    with nullcontext() if is_repeated else pytest.raises(AwsError, match=code):
        assert list(ec2.account.attach(BACKUP, "test")) == [TAG]


def test_instance_without_a_free_device_name_is_reported(ec2):
    ec2.devices = DEVICE_NAMES
    with pytest.raises(StepError, match="has no free device name"):
        ec2.account.attach(BACKUP, "test")


@pytest.mark.parametrize("state", ["complete", "failed"])
def test_wait_for_the_undo_backup_ignores_an_earlier_complete_one(ec2, monkeypatch, state):
    backups = [BACKUP, msgspec.structs.replace(BACKUP, id="snap-undo", state=state)]
    monkeypatch.setattr(account, "read_catalogue", AsyncMock(return_value=SimpleNamespace(backups=backups)))
    with nullcontext() if state == "complete" else pytest.raises(StepError, match=r"snap-undo .* is failed"):
        ec2.account.await_backup("snap-undo")
