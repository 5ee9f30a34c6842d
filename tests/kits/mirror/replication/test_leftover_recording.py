"""Tests that a leftover recording is found and ended, and that no healthy leg is taken for one."""

import errno
import fcntl
import json
from dataclasses import replace
from pathlib import Path

import pytest

from recovery_kits.mirror import MirrorKit
from recovery_kits.mirror.parameters import MirrorParameters
from recovery_kits.mirror.replication import leftover_recording
from recovery_kits.mirror.replication.leftover_recording import LeftoverRecording
from tests.kits.mirror.controller_harness import SPEC
from tests.kits.mirror.kit_harness import RUNNING, member
from tests.support.waiting import on_loop

CHUNK_BYTES, MEMBERSHIP = 128 << 20, 7
EXCLUDED, LISTED = ("db-01",), ("db-01", "db-02")
FAILED = ["kill helpers", "fail nbd0", "disconnect", "fail nbd0", "sync_action frozen"]
RESTORED = ["resync_start none", "safe_mode_delay 0.2", "raid_disks 2", "thaw"]


class Host:
    """A source with a recording in progress. This object acts as the array and as the target's link."""

    device = "nbd0"

    def __init__(self, monkeypatch, root):
        self.actions = []
        self.leg = member("nbd0", slot=1, in_sync=False, membership=MEMBERSHIP)
        self.fields = {"raid_disks": 3, "sync_action": "frozen", "chunk_bytes": CHUNK_BYTES}
        self.md = root / RUNNING.name / "md"
        self.md.mkdir(parents=True)
        (self.md / "suspend_hi").write_text("0\n")
        (self.md / "raid_disks").write_text("3\n")
        self.directory = root / ".record" / SPEC.tag / "db-02"
        self.directory.mkdir(parents=True)
        sizes = {"size_bytes": RUNNING.size_bytes, "chunk_bytes": CHUNK_BYTES}
        subject = {"device": "nbd0", "membership": MEMBERSHIP, "legs": 2, "slot": 1, **sizes}
        (self.directory / "subject").write_text(json.dumps(subject))
        (self.directory / "record").write_bytes(b"\1" * 16 + bytes([0, 1, 1, 0, 0, 0, 0, 1]) + b"\xff" * 64)
        monkeypatch.setattr(leftover_recording, "kill_relays", lambda _: self.actions.append("kill helpers"))
        monkeypatch.setattr(leftover_recording, "_write", self.write)
        spec = replace(SPEC, runtime=root)
        self.leftover = LeftoverRecording(spec, self, links=lambda: [self], log=print, sys_block=root)

    def write(self, attribute, value):
        self.actions.append(f"{attribute.name} {value.strip()}")

    async def state(self):
        return replace(RUNNING, members=(member("sdx"), self.leg), **self.fields)

    async def fail(self, device):
        self.actions.append(f"fail {device}")

    async def thaw(self):
        self.actions.append("thaw")

    def find_device(self):
        pass

    async def disconnect(self):
        self.actions.append("disconnect")

    async def clean_up(self, in_sync=EXCLUDED):
        await self.leftover.find(in_sync)
        await self.leftover.end()
        return self.actions


@pytest.fixture
def host(monkeypatch, tmp_path):
    return Host(monkeypatch, tmp_path)


@pytest.mark.parametrize("is_trusted", [False, True], ids=["recovering", "trusted by md"])
@on_loop
async def test_recorded_chunks_are_marked_before_the_slot_is_removed_and_the_array_is_thawed(
    host, is_trusted
):
    host.leg = replace(host.leg, in_sync=is_trusted)
    assert await host.clean_up() == [*FAILED, "bitmap_set_bits 1-2 7", *RESTORED]
    assert not host.directory.exists()
    assert not host.leftover.is_pending
    assert host.leftover.is_recorded(host.leg)
    assert not host.leftover.is_recorded(replace(host.leg, membership=MEMBERSHIP + 1))


@on_loop
async def test_running_recorder_is_found_although_md_and_the_voters_trust_its_leg(host):
    host.leg = replace(host.leg, in_sync=True)
    with (host.directory / "record").open("rb") as record:
        fcntl.flock(record, fcntl.LOCK_EX)
        await host.leftover.find(LISTED)
    assert host.leftover.is_recorded(host.leg)


@on_loop
async def test_extra_slot_is_removed_although_its_record_is_unreadable(host):
    (host.directory / "subject").write_text("{")
    assert await host.clean_up() == [*FAILED, *RESTORED]


@on_loop
async def test_truncated_record_marks_every_chunk_that_it_does_not_cover(host):
    (host.directory / "record").write_bytes(bytes(16 + 3))
    assert "bitmap_set_bits 3-7" in await host.clean_up()


@on_loop
async def test_held_writes_are_released(host):
    (host.md / "suspend_hi").write_text(str(1 << 62))
    await host.leftover.release_writes(RUNNING.name)
    assert (await host.clean_up()).count("suspend_hi 0") == 2


@on_loop
async def test_record_stays_and_array_stays_frozen_until_md_has_the_chunks(host, monkeypatch):
    def refuse(attribute, _value):
        if attribute.name == "bitmap_set_bits":
            raise OSError(errno.EIO, "refused")

    with monkeypatch.context() as patch:
        patch.setattr(leftover_recording, "_write", refuse)
        with pytest.raises(OSError, match="refused"):
            await host.clean_up()
    assert "thaw" not in host.actions
    assert "bitmap_set_bits 1-2 7" in await host.clean_up()


@pytest.mark.parametrize(
    ("leg", "fields", "has_record", "in_sync"),
    [
        pytest.param({"in_sync": True}, {}, True, LISTED, id="resynced beside an old record"),
        pytest.param({"membership": 8}, {"raid_disks": 2}, True, EXCLUDED, id="added again"),
        pytest.param({"in_sync": True}, {}, False, LISTED, id="empty slot of a former node"),
        pytest.param({}, {"sync_action": "recover"}, False, EXCLUDED, id="resync beside such a slot"),
        pytest.param({}, {"raid_disks": 2}, False, EXCLUDED, id="frozen for an interrupted attach"),
        pytest.param({"slot": 2}, {}, False, EXCLUDED, id="leg in the last slot"),
    ],
)
@on_loop
async def test_healthy_leg_is_not_taken_for_a_recorder(host, leg, fields, has_record, in_sync):
    host.leg = replace(host.leg, **leg)
    host.fields |= fields
    if not has_record:
        (host.directory / "subject").unlink()
    assert await host.clean_up(in_sync) == []
    assert not host.leftover.is_recorded(host.leg)
    assert not host.directory.exists()


def test_fast_resync_is_accepted_with_a_note_about_the_conversion():
    parameters = MirrorParameters(disk=Path("/dev/disk/by-id/data"))
    assert MirrorKit.notes(parameters) == ()
    (note,) = MirrorKit.notes(replace(parameters, fast_resync=True))
    assert "rebuild-bitmap TAG --kind fine" in note
