"""Restores of a backup that differs from today's cluster, dry runs, and the backup's manifest."""

import asyncio
import os
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from agent.backups.manifest import MANIFEST, BackupManifest, read_manifest, write_manifest
from agent.backups.restore import exchange, inspection, staging
from agent.backups.restore.procedure import NotConfirmedError, Restore
from agent.executor.starts.restore_gate import WORK_DIRECTORY
from agent.guided.steps import StepError
from tests.backups.restore.test_restore import World, make_world, read_tree
from tests.backups.restore.test_restore_volumes import FILESYSTEM, TAG, layout_of
from tests.support.capabilities import MOUNTS, ROOT, needs

__all__ = ["make_world"]


@pytest.fixture(autouse=True)
def start_on_any_data(monkeypatch):
    def advance(world):
        if world.state == "unknown":
            world.state = "ISP"

    monkeypatch.setattr(World, "_advance", advance)


def add(world, kind):
    """Give the hierarchy a directory or a mirror that the backup lacks, and return that directory."""
    directory = world.roots[kind == "mirror"] / "srv/uploads"
    directory.mkdir(parents=True, mode=0o710)
    (directory / "photo").write_text("new")
    world.layout = replace(world.layout, binds=[(directory, Path("/srv/uploads"))])
    if kind == "mirror":
        world.missing_mirrors = ["wal"]
        shutil.rmtree(world.backup / "db/wal")
    world.new = read_tree(world.roots[0])
    return directory


@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize("choice", ["keep", "set-aside"])
@pytest.mark.parametrize("kind", ["directory", "mirror"])
def test_later_addition_needs_a_choice_which_is_obeyed_and_can_be_undone(make_world, kind, choice, in_place):
    world = make_world(in_place=in_place)
    directory = add(world, kind)
    with pytest.raises(StepError, match=r"the backup has no .*uploads") as raised:
        world.run()
    assert "--added keep" in raised.value.hint
    assert read_tree(world.roots[0]) == world.new
    report = world.run(added=choice)
    assert (world.roots[0] / "db/table").read_text() == "old"
    assert [path.name for path in directory.iterdir()] == ["photo"] * (choice == "keep")
    assert directory.stat().st_mode & 0o777 == 0o710
    assert (world.roots[1] / "log").exists() == (kind == "directory" or choice == "keep")
    if in_place:
        assert world.undo == {report.undo: world.new}
    else:
        world.run(report.undo, added="keep" if choice == "keep" else None)
        assert read_tree(world.roots[0]) == world.new


def test_repetition_obeys_the_choice_of_the_interrupted_run(make_world, monkeypatch):
    directory = add(world := make_world(in_place=True), "directory")
    with monkeypatch.context() as patch:
        patch.setattr(exchange.Exchange, "stage", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            world.run(added="keep")
    world.run()
    assert ((world.roots[0] / "db/table").read_text(), (directory / "photo").read_text()) == ("old", "new")


def store_manifest(world, **fields):
    (world.backup / WORK_DIRECTORY).mkdir()
    (world.backup / MANIFEST).write_bytes(
        msgspec.json.encode(BackupManifest(cluster="c", hierarchy="shop", **fields))
    )


@needs(ROOT)
def test_other_id_is_refused_if_the_account_owns_the_data_and_otherwise_named(make_world, monkeypatch):
    store_manifest(world := make_world(), accounts={"user postgres": 60_000, "user unused": 60_001})
    monkeypatch.setattr(
        inspection, "local_accounts", lambda: {"user postgres": 60_002, "user unused": 60_003}
    )
    os.chown(world.backup / "db", 60_000, -1)
    os.chown(world.roots[0] / "db", 60_002, -1)
    text = "the user postgres has the ID 60000 in the backup, but 60002 on a"
    with pytest.raises(StepError, match=text):
        world.run()
    assert (world.state, read_tree(world.roots[0])) == ("ISP", world.new)
    os.chown(world.roots[0] / "db", 60_000, -1)  # A container uses the ID, whatever its name on the host.
    assert [text in line for line in world.prepare(dry_run=True).dry_run().plan if "WARNING" in line] == [
        True
    ]
    (world.backup / MANIFEST).unlink()
    os.chown(world.roots[0] / "db", 60_002, -1)
    assert "the user 60002 now, but to 60000" in world.prepare(dry_run=True).dry_run().plan[-1]


@pytest.mark.parametrize("resources", [None, [], {"db": 5}, {"db": {"kit": [], "unit": {}}}])
def test_malformed_tables_of_a_manifest_do_not_prevent_the_restore(make_world, resources):
    store_manifest(world := make_world(), tables={"resource": resources})
    world.run()
    assert read_tree(world.roots[0]) == world.old


def test_addition_behind_a_link_of_the_backup_is_refused(make_world):
    add(world := make_world(), "directory")
    (world.backup / "srv").symlink_to("db")
    with pytest.raises(StepError, match="a link is in its way"):
        world.run(added="keep")


def test_dry_run_shows_the_differences_and_changes_nothing(make_world, monkeypatch):
    async def list_packages():
        return {"postgresql-16": "16.1", "vim": "9.1"}

    monkeypatch.setattr(inspection, "list_packages", list_packages)
    tables = {"resource": {"db": {"kit": "systemd", "unit": "postgresql@15-main.service"}}}
    store_manifest(world := make_world(), tables=tables, packages={"postgresql-15": "15.8", "vim": "9.0"})
    before = sorted(world.folder.rglob("*"))
    world.calls_left = 1  # This admits only the temporary volume.
    result = world.prepare(dry_run=True).dry_run()
    assert result.backup == "snap-1"
    assert result.plan[-1] == "The backup's host had postgresql-15 15.8, but a has none."
    assert (world.state, sorted(world.folder.rglob("*"))) == ("ISP", before)


def test_lost_terminal_keeps_the_partial_copy_until_its_plan_is_declined(make_world, monkeypatch):
    def interrupt(*_arguments):
        raise KeyboardInterrupt

    def decline(*_arguments):
        raise NotConfirmedError("not confirmed")

    world = make_world()
    monkeypatch.setattr(staging.StagedCopy, "_finish_entry", interrupt)
    with pytest.raises(KeyboardInterrupt):
        world.run()
    with pytest.raises(StepError, match="has no data named"):
        world.run("before-mistyped")
    copy_chunk, copied = staging.StagedCopy._copy_chunk, []
    monkeypatch.setattr(
        staging.StagedCopy, "_copy_chunk", lambda *args: copied.append(args[1]) or copy_chunk(*args)
    )
    with pytest.raises(KeyboardInterrupt):
        world.run()
    assert copied == []
    monkeypatch.setattr(Restore, "_confirm", decline)
    with pytest.raises(StepError):
        world.run()
    assert not (world.roots[0] / WORK_DIRECTORY).exists()


APPLICATION = """
[hierarchy.groupware.resource.db]
kit = "generic"
id = "db"
depends_on = ["fs"]
restore = "/bin/start --password=hunter2"
remove = "/bin/stop"
quick_check = "/bin/check"
"""


@pytest.fixture
def mirror(tmp_path):
    subprocess.run(("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", tmp_path), check=True)
    yield tmp_path
    subprocess.run(("umount", "--lazy", tmp_path), check=True)


@needs(MOUNTS)
@pytest.mark.slow
@pytest.mark.parametrize("obstacle", [None, "owner", "mode", "open directory", "read-only", "unmounted"])
def test_manifest_has_no_secret_and_is_written_only_out_of_reach(mirror, obstacle):
    root = mirror / "bare" if obstacle == "unmounted" else mirror
    root.mkdir(exist_ok=True)
    config, _ = layout_of(FILESYSTEM.replace("/tmp/data", str(root)) + APPLICATION)
    script = {
        "owner": "chown 60001 .",
        "mode": "chmod g+w .",
        "open directory": f"mkdir -m 777 {WORK_DIRECTORY}",
        "read-only": "mount -o remount,ro .",
    }
    subprocess.run(script.get(obstacle, "true"), shell=True, cwd=root, check=True)
    asyncio.run(write_manifest(config, "groupware", "db-01"))
    manifest = read_manifest(root)
    assert (manifest is None) == bool(obstacle)
    if manifest:
        assert (manifest.mirrors, manifest.accounts["user root"]) == ({TAG: str(root)}, 0)
        assert manifest.tables["resource"]["db"]["depends_on"] == ["fs"]
        assert "dpkg" in manifest.packages
        assert "hunter2" not in (root / MANIFEST).read_text()
        assert (root / WORK_DIRECTORY).stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize(
    "content",
    [b"", b"[]", b"\xff", b'{"cluster": 1}', pytest.param(b'{"tables": {"a": ' + b"[" * 99_999, id="deep")],
)
def test_damaged_manifest_counts_as_none(tmp_path, content):
    (tmp_path / WORK_DIRECTORY).mkdir()
    (tmp_path / MANIFEST).write_bytes(content)
    assert read_manifest(tmp_path) is None
