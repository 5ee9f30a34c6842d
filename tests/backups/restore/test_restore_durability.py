"""What a restore has made durable before each step that relies on it, and where it writes its journal."""

import os
from unittest.mock import Mock

import pytest

from agent.backups.restore import copies, exchange, formatting
from agent.backups.restore.exchange import JOURNAL, KEPT_PREFIX, STAGED, Exchange, Journal, Phase
from agent.executor.starts.restore_gate import WORK_DIRECTORY
from agent.guided import host
from tests.backups.restore.test_restore import make_world, read_tree

__all__ = ["make_world"]

KEPT = WORK_DIRECTORY / f"{KEPT_PREFIX}1"
UNFINISHED = Journal(backup="snap-1", from_cluster=None, kept=KEPT.name)


def track_flushes(world, monkeypatch):
    """Keep `world.durable` set to the paths that existed at the last flush."""

    def flush(*_arguments):
        world.is_flushed, world.durable = True, set(world.roots[0].rglob("*"))

    flush()
    monkeypatch.setattr(host, "run", flush)


def record_fsyncs(device, monkeypatch):
    """Return a list that receives the device's content at each of its fsyncs."""

    def fsync(descriptor):
        assert os.path.samestat(os.fstat(descriptor), device.stat())
        contents.append(device.read_bytes())

    contents = []
    monkeypatch.setattr(os, "fsync", fsync)
    return contents


def test_restore_in_place_copies_only_after_the_deletion_is_durable(make_world, monkeypatch):
    def stage(mirrors, *arguments):
        assert not [path for path in world.durable if path.name.startswith(KEPT_PREFIX)]
        copy_backup(mirrors, *arguments)

    world, copy_backup = make_world(in_place=True), Exchange.stage
    track_flushes(world, monkeypatch)
    monkeypatch.setattr(Exchange, "stage", stage)
    world.run()
    assert read_tree(world.roots[0]) == world.old


def test_kept_data_durably_loses_its_name_before_its_files_are_deleted(make_world, monkeypatch):
    def delete(path):
        assert not path.exists() or world.durable.isdisjoint(root / KEPT for root in world.roots)
        delete_copy(path)

    world, delete_copy = make_world(), exchange.delete_copy
    for root in world.roots:
        (root / KEPT.parent).mkdir(mode=0o700, exist_ok=True)
        (root / KEPT).mkdir()
        (root / KEPT / "rows").touch()
    track_flushes(world, monkeypatch)
    monkeypatch.setattr(exchange, "delete_copy", delete)
    Exchange(world.layout).discard(KEPT)
    assert not any((root / name).exists() for root in world.roots for name in (KEPT, STAGED))


def test_journal_of_a_finished_restore_does_not_return_after_a_power_cut(make_world, monkeypatch):
    track_flushes(world := make_world(), monkeypatch)
    world.run()
    assert world.durable.isdisjoint(root / JOURNAL for root in world.roots)


def test_journal_stays_on_its_mirror_if_another_mirror_now_comes_first(make_world):
    world = make_world()
    first, second = world.roots
    (second / WORK_DIRECTORY).mkdir(mode=0o700)
    (second / JOURNAL).touch()
    Exchange(world.layout).save(UNFINISHED, phase=Phase.PLACING)
    assert not (first / JOURNAL).exists()
    assert UNFINISHED.backup in (second / JOURNAL).read_text()


@pytest.mark.parametrize(
    ("phase", "changes", "is_written"),
    [
        pytest.param(Phase.STAGING, {}, False, id="staging may have filled the disk"),
        pytest.param(Phase.STAGING, {"backup": "snap-2"}, True, id="other backup"),
        pytest.param(Phase.CLEARING, {}, True, id="earlier write may not be durable"),
    ],
)
def test_journal_is_rewritten_unless_it_is_unchanged_during_staging(
    make_world, monkeypatch, phase, changes, is_written
):
    mirrors = Exchange(make_world().layout)
    journal = mirrors.save(UNFINISHED, phase=phase)
    monkeypatch.setattr(os, "fsync", fsync := Mock())
    mirrors.save(journal, **changes)
    assert fsync.called == is_written


@pytest.mark.parametrize("size", [formatting.ERASED_BYTES, 512], ids=["unbuffered", "buffered"])
def test_erasure_is_durable_before_mkfs_can_begin(tmp_path, monkeypatch, size):
    monkeypatch.setattr(formatting, "ERASED_BYTES", size)
    (device := tmp_path / "device").write_bytes(b"x" * size)
    durable = record_fsyncs(device, monkeypatch)
    formatting.erase(str(device))
    assert [any(content) for content in durable] == [False]


def test_replica_identity_of_a_backup_volume_is_durably_overwritten(tmp_path, monkeypatch):
    (device := tmp_path / "device").write_bytes(bytes(1 << 16))
    durable = record_fsyncs(device, monkeypatch)
    copies._disarm(device)
    assert [b"kagemusha-backup" in content for content in durable] == [True]
