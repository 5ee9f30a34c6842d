"""Tests that a node recognizes a lost or restored state directory, and a copied volume, by its leg."""

import errno
import json
from dataclasses import replace

import pytest

from recovery_kits.linux.disks import volume_serial
from recovery_kits.mirror import host_state
from recovery_kits.mirror.encryption import Encryption
from recovery_kits.mirror.md import first_block
from recovery_kits.mirror.md.host_note import parse_host_note
from recovery_kits.mirror.replication.unsent import UnsentWrites
from tests.kits.mirror.controller_harness import SPEC
from tests.kits.mirror.legs import DEVICES, DiskLeg
from tests.support.waiting import on_loop

LEG, PEER = DEVICES[1], "db-02"


class Host:
    """A node with a leg in an image file."""

    def __init__(self, folder):
        self.folder = folder
        self.disk = folder / "disk"
        self.disk.write_bytes(DiskLeg().image())
        self.file = folder / "owed.json"
        self.volume = "vol1"

    async def boot(self, role, tls=None):
        """Start an agent, and return whether the next resync is a full one."""
        self.unsent = UnsentWrites(self.file, self.folder, print)
        self.encryption = Encryption(self.folder / "tls", tuple, tls)
        state = host_state.HostState(replace(SPEC, disk=str(self.disk)), self.unsent, self.encryption, print)
        await self.encryption.refresh()
        await self.unsent.load(LEG if role == "source" else None)
        note = parse_host_note(self.disk.read_bytes(), LEG)
        if role == "target":
            return await state.check_as_target(note, is_served=False) == str(LEG)
        await state.check_as_source(note, 7)
        return self.unsent.unsent_regions(PEER) is None


@pytest.fixture
def host(tmp_path, monkeypatch):
    host = Host(tmp_path)
    monkeypatch.setattr(host_state, "volume_serial", lambda _disk: host.volume)
    monkeypatch.setattr("os.O_DIRECT", 0)  # Some filesystems lack direct I/O.
    return host


@pytest.mark.parametrize("role", ["source", "target"])
@pytest.mark.parametrize("root", ["own", "blank", "old", "of another leg"])
@pytest.mark.parametrize("is_drained", [False, True])
@on_loop
async def test_resync_is_full_exactly_if_writes_were_unsent(host, role, root, is_drained):
    assert not await host.boot("source")
    await host.unsent.use_record(PEER, host.folder)
    await host.unsent.clear(PEER)
    texts = {
        "old": host.file.read_text(),
        "of another leg": json.dumps({"leg": "x", "nodes": {}, "serial": 1 << 60}),
    }
    await host.unsent.use_record(PEER, host.folder)
    if is_drained:
        await host.unsent.clear(PEER)
    if root == "blank":
        host.file.unlink()
    elif root in texts:
        host.file.write_text(texts[root])
    assert [await host.boot(role), await host.boot(role)] == [not is_drained] * 2


@on_loop
async def test_file_of_earlier_release_is_protected_and_may_be_changed_by_that_release(host):
    host.file.write_text(json.dumps({"leg": str(LEG), "nodes": {PEER: "relay"}}))
    await host.boot("source")
    host.file.unlink()
    assert await host.boot("source")
    host.file.write_text(json.dumps(json.loads(host.file.read_text()) | {"nodes": {}}))
    assert not await host.boot("source")


@pytest.mark.parametrize("role", ["source", "target"])
@pytest.mark.parametrize("before", ["", "vol1"])
@pytest.mark.parametrize("after", ["", "vol1", "vol2"])
@on_loop
async def test_only_two_different_volume_ids_cause_full_resync(host, role, before, after):
    host.volume = before
    assert not await host.boot(role)
    host.volume = after
    assert await host.boot(role) == ((before, after) == ("vol1", "vol2"))
    await host.boot(role)
    generation = parse_host_note(host.disk.read_bytes(), LEG).copied_generation
    assert generation == (7 if (role, before, after) == ("source", "vol1", "vol2") else 0)


@pytest.mark.parametrize("role", ["source", "target"])
@on_loop
async def test_mirror_stays_encrypted_without_marker_file_unless_configured_otherwise(host, role):
    await host.boot(role, tls=True)
    host.encryption.marker.unlink()
    await host.boot(role, tls=False)
    assert not host.encryption.required
    await host.boot(role)
    assert host.encryption.marker.exists()


def test_block_of_large_sector_is_rewritten_only_while_no_source_can_write_it(host, monkeypatch):
    def reject(*_):
        raise OSError(errno.EINVAL, "unaligned")

    monkeypatch.setattr(first_block, "_write_directly", reject)
    host.disk.write_bytes(b"a" * 4096)
    first_block.write_sector(str(host.disk), 0, b"b" * 512, is_served=True)
    first_block.write_sector(str(host.disk), 512, b"c" * 512)
    assert host.disk.read_bytes() == b"a" * 512 + b"c" * 512 + b"a" * 3072


def test_volume_has_one_id_under_every_name(tmp_path):
    disk = tmp_path / "class/block/nvme7n1"
    for path, text in [("device/serial", "vol0abc   \n"), ("nvme7n1p1/partition", "1")]:
        (disk / path).parent.mkdir(parents=True)
        (disk / path).write_text(text)
    disk.with_name("nvme7n1p1").symlink_to(disk / "nvme7n1p1")
    (tmp_path / "link").symlink_to("nvme7n1")
    names = ["nvme7n1", "nvme7n1p1", "link", "nvme-Amazon_Elastic_Block_Store_vol0abc", "xvdf"]
    assert [volume_serial(str(tmp_path / name), tmp_path) for name in names] == [*["vol0abc"] * 4, ""]


@on_loop
async def test_served_disk_with_large_sectors_is_not_reopened_at_each_poll(host, monkeypatch):
    attempts = []

    def reject(*arguments):
        attempts.append(arguments)
        raise OSError(errno.EINVAL, "unaligned")

    monkeypatch.setattr(first_block, "_write_directly", reject)
    unsent = UnsentWrites(host.file, host.folder, print)
    encryption = Encryption(host.folder / "tls", tuple, None)
    state = host_state.HostState(replace(SPEC, disk=str(host.disk)), unsent, encryption, print)
    for is_served in (True, True, True, False):
        await state.check_as_target(parse_host_note(host.disk.read_bytes(), LEG), is_served=is_served)
    assert len(attempts) == 2
    assert parse_host_note(host.disk.read_bytes(), LEG).volume == host.volume
