"""The copy of a backup's files: its fidelity, its parallel reads, and its continuation."""

import os
import threading
from random import Random

import pytest

from agent.backups.restore import plan, staging
from agent.backups.restore.staging import CHECKPOINT, StagedCopy, Tree, delete_copy
from agent.guided.hosts.tree_copy import differs

CHUNK = 4_096


@pytest.fixture
def source(tmp_path, monkeypatch):
    monkeypatch.setattr(staging, "CHUNK_BYTES", CHUNK)
    (root := tmp_path / "source").mkdir()
    return root


def copy(source, backup="snap-1", on_progress=lambda *_: None):
    StagedCopy(Tree(source, ()), target := source.with_name("target"), backup).run(lambda: None, on_progress)
    return target


def interrupt(source, after):
    calls = iter(range(after))

    def count(*_arguments):
        if next(calls, None) is None:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        copy(source, on_progress=count)


def assert_equal(source, target):
    delete_copy(target / CHECKPOINT.parent)
    assert not differs(source, target)
    for path in source.rglob("*"):
        other = target / path.relative_to(source)
        assert path.lstat().st_nlink == other.lstat().st_nlink
        if path.is_symlink():
            assert os.readlink(other) == os.readlink(path)  # noqa: PTH115
        elif path.is_file():
            assert other.read_bytes() == path.read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_copy_equals_its_source_after_any_interruptions(source, seed):
    random = Random(seed)
    (source / "a/b").mkdir(parents=True, mode=0o751)
    for number in range(30):
        with (source / random.choice(("", "a", "a/b")) / f"file-{number}").open("wb") as file:
            for _ in range(random.randrange(3)):
                file.seek(random.choice((0, 20 * CHUNK)), os.SEEK_CUR)
                file.write(random.randbytes(random.randrange(5 * CHUNK)))
            file.truncate(file.tell() + random.choice((0, 9 * CHUNK)))
    (source / os.fsdecode(b"caf\xe9\n")).write_text("rows")
    (source / "a/link").hardlink_to(source / os.fsdecode(b"caf\xe9\n"))
    os.symlink("/missing//path/", source / "a/symlink")  # noqa: PTH211
    os.mkfifo(source / "pipe", 0o640)
    for _ in range(3):
        interrupt(source, random.randrange(8))
    copy(source)
    assert_equal(source, copy(source))


def test_holes_are_not_filled(source):
    with (source / "sparse").open("wb") as file:
        file.seek(1 << 30)
        file.write(b"end")
    assert (copy(source) / "sparse").stat().st_blocks < 1_000


@pytest.mark.parametrize(("change", "expected"), [("none", 5), ("backup", 100), ("deleted file", 100)])
def test_interrupted_copy_continues_inside_a_file_unless_it_is_outdated(
    source, monkeypatch, change, expected
):
    (source / "first").write_bytes(b"1" * CHUNK)
    (source / "table").write_bytes(Random(0).randbytes(99 * CHUNK))
    interrupt(source, 94)
    if change == "deleted file":
        (source.with_name("target") / "first").unlink()
    read, chunks = staging._read_chunk, []
    monkeypatch.setattr(staging, "_read_chunk", lambda root, chunk: chunks.append(chunk) or read(root, chunk))
    assert_equal(source, copy(source, "snap-2" if change == "backup" else "snap-1"))
    assert len(chunks) == expected


def test_checkpoint_follows_a_flush_and_does_not_wait_for_the_end(source, monkeypatch):
    (source / "table").write_bytes(bytes(3 * CHUNK))
    monkeypatch.setattr(staging, "CHECKPOINT_INTERVAL_S", 0)
    staged, offsets = StagedCopy(Tree(source, ()), source.with_name("target"), "snap-1"), []
    staged.run(lambda: offsets.append(getattr(staged.find_checkpoint(), "offset", 0)), lambda *_: None)
    assert offsets == [0, CHUNK, 2 * CHUNK, 3 * CHUNK]


def test_one_file_is_read_by_all_readers_at_once(source, monkeypatch):
    (source / "table").write_bytes(b"x" * staging.READERS * CHUNK)
    barrier, read = threading.Barrier(staging.READERS, timeout=30), staging._read_chunk
    monkeypatch.setattr(staging, "_read_chunk", lambda *arguments: (barrier.wait(), read(*arguments))[1])
    assert_equal(source, copy(source))


def test_plan_uses_the_measured_rate_and_prices_a_provisioned_one(source, monkeypatch):
    monkeypatch.setattr(Tree, "sample", lambda _: (100_000_000, 5.0))
    slow = plan.estimate_copy([Tree(source, ())], 2**40, None)
    assert "about 15 h; it reads at 20 MB/s" in slow.describe()
    assert (
        "With --initialization-rate 200, it takes about 2 h, for at least US$2.46" in slow.describe_rate()[0]
    )
    assert "US$3.69" in slow._replace(initialization_rate=300).describe_rate()[0]
    assert slow._replace(size=2**30).describe_rate() == []
