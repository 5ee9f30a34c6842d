"""Restores over real filesystems that are damaged, read-only or full, and the creation of new ones."""

import asyncio
import subprocess
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from agent.backups import manifest as snapshot_manifest
from agent.backups.restore import command, formatting
from agent.backups.restore.exchange import JOURNAL
from agent.executor.starts.restore_gate import MARKER
from agent.guided.steps import StepError
from agent.system.files import leftovers
from tests.backups.restore.test_restore import make_options, make_world
from tests.backups.restore.test_restore_volumes import FILESYSTEM, layout_of
from tests.support.capabilities import LOOP_DEVICES, installed, needs

__all__ = ["make_world"]
pytestmark = [pytest.mark.slow, needs(LOOP_DEVICES, installed("/usr/sbin/mkfs.xfs"))]


def shell(script):
    return subprocess.run(script, shell=True, check=True, capture_output=True, text=True).stdout.strip()


def unmount(root):
    """Release a filesystem, even if a concurrent test has copied its mount into a new namespace."""
    shell(f"umount {root}")
    root.rmdir()  # This detaches the mount in every other namespace.
    root.mkdir()


@pytest.fixture
def disk(tmp_path):
    """Yield a loop device and a directory on which it may be mounted."""
    (root := tmp_path / "mounted").mkdir()
    device = shell(f"truncate --size=320M {tmp_path}/image; losetup --find --show {tmp_path}/image")
    yield device, root
    shell(f"umount --lazy {root}; losetup --detach {device}")


@pytest.mark.parametrize("filesystem", ["ext4", "xfs"])
def test_new_filesystem_has_its_marker_at_the_first_mount(disk, filesystem):
    device, root = disk
    shell(f"mkfs.ext4 -q {device}; mount {device} {root}; touch {root}/old")
    for write in (formatting.require_unused, formatting.erase):
        with pytest.raises(OSError, match="busy"):
            write(device)
    unmount(root)
    formatting.erase(device)
    assert shell(f"mount {device} {root} || echo refused") == "refused"
    formatting.create(device, filesystem, {MARKER: b"", JOURNAL: b"{}"}, [Path("db/wal")], inodes=30_000)
    shell(f"mount {device} {root}")
    assert {path.name for path in root.iterdir()} - {"lost+found"} == {MARKER.parent.name, "db"}
    assert ((root / MARKER).read_bytes(), (root / JOURNAL).read_bytes()) == (b"", b"{}")
    assert leftovers.is_private(root / MARKER.parent)
    assert (root / "db/wal").is_dir()
    assert int(shell(f"stat -f -c %d {root}")) > 30_000


@pytest.mark.parametrize("damage", ["top", "db/table", "read-only", "full"])
def test_failure_names_the_fresh_filesystem_and_stops_nothing(disk, make_world, monkeypatch, damage):
    device, root = disk
    shell(f"mkfs.{'xfs' if damage == 'full' else 'ext4'} -q {device}; mount {device} {root}")
    shell(f"mkdir {root}/db; touch {root}/top {root}/db/table")
    if damage == "full":
        shell(f"fallocate -l $(($(stat -f -c '%a * %S' {root}) - 999999)) {root}/filler")
        shell(f"cd {root}; cat /dev/zero >rest; seq 9999 | xargs touch; true")
    elif damage == "read-only":
        shell(f"mount -o remount,ro {root}")
    else:
        unmount(root)
        shell(f"debugfs -w -R 'clri {damage}' {device}; mount {device} {root}")
    world = make_world()
    world.backup = command.copies.below(world.folder / "restore/shop.backup", root)
    world.backup.mkdir(parents=True)
    world.layout = replace(world.layout, roots={"data": root})
    world.release_holds = lambda _: None
    monkeypatch.setattr(command, "_read_layout", lambda *_: (None, world.layout))
    claim = MagicMock(reformat=None, ending=lambda _: nullcontext())
    monkeypatch.setattr(command, "Claim", lambda *_: claim)
    options = make_options(world.folder)
    with pytest.raises(StepError) as raised:
        command._Command(options, world, world.layout, world)._restore(None)
    assert "add --new-filesystem" in raised.value.hint
    assert world.state == "ISP"


@pytest.mark.filterwarnings("ignore:subprocess .* is still running:ResourceWarning")
def test_frozen_filesystem_delays_only_its_manifest(disk, monkeypatch, caplog):
    device, root = disk
    monkeypatch.setattr(snapshot_manifest, "WRITE_TIMEOUT_S", 0.5)
    config, _ = layout_of(FILESYSTEM.replace("/tmp/data", str(root)))
    shell(f"mkfs.ext4 -q {device}; mount {device} {root}; fsfreeze --freeze {root}")
    try:
        asyncio.run(snapshot_manifest.write_manifest(config, "groupware", "db-01"))
    finally:
        shell(f"fsfreeze --unfreeze {root}")
    assert "may have an outdated manifest" in caplog.text
    shell(f"timeout 30 sh -c 'until test -s {root / snapshot_manifest.MANIFEST}; do sleep 0.1; done'")
