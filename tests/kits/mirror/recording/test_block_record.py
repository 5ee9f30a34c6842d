"""Tests of the record of missed blocks, and of the logic that fills and empties it."""

from __future__ import annotations

import asyncio
import errno
import random
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from agent.system import syscalls
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.leg import read_leg
from recovery_kits.mirror.nbd import protocol
from recovery_kits.mirror.recording import kernels
from recovery_kits.mirror.recording.controls import MdControls
from recovery_kits.mirror.recording.copier import Pipeline, QueueDepth, copy_validated
from recovery_kits.mirror.recording.launcher import HelperLauncher
from recovery_kits.mirror.recording.read_back import PendingWrite, confirm_sectors
from recovery_kits.mirror.recording.record import BlockRecord, Extent, Phase, Subject
from recovery_kits.mirror.recording.recorder import RequestParser
from recovery_kits.mirror.recording.supervisor import Recording
from recovery_kits.mirror.relay import termination
from tests.kits.mirror.controller_harness import SPEC
from tests.kits.mirror.legs import DEVICES, FAULTY, DiskLeg, Image

BLOCK, MIB, TIB = 4_096, 1 << 20, 1 << 40
SUBJECT = Subject("md0", "vda", "nbd0", 1, 1, 2, 4 * MIB + 1_024, MIB, MIB, "", 0)


@pytest.fixture
def record(tmp_path: Path) -> BlockRecord:
    return BlockRecord.create(tmp_path / "db-02", SUBJECT)


def test_record_rounds_writes_to_blocks_and_is_shared_through_its_file(record: BlockRecord) -> None:
    assert not record.add_leg_write(BLOCK, BLOCK)
    for offset, length in ((-512, 1_024), (MIB - 512, 1_024), (MIB, 512), (4 * MIB, MIB)):
        assert record.add_leg_write(MIB + offset, length)
    record.enter(Phase.COPYING)
    other = BlockRecord(record.directory)
    assert list(other.extents(MIB)) == [(0, BLOCK), (MIB - BLOCK, 2 * BLOCK), (4 * MIB, 1_024)]
    assert (other.missing_bytes, other.phase) == (4 * BLOCK, Phase.COPYING)
    for extent in other.extents(BLOCK):
        other.remove(extent)
    assert (record.missing_bytes, list(record.extents(MIB))) == (0, [])
    assert record.chunks() == Chunks(((0, 1), (4, 4)))


@pytest.mark.parametrize(("size", "block"), [(TIB, BLOCK), (TIB + MIB, 2 * BLOCK), (64 * TIB, 64 * BLOCK)])
def test_record_of_large_mirror_has_bounded_size(tmp_path: Path, size: int, block: int) -> None:
    subject = SUBJECT._replace(size_bytes=size, chunk_bytes=1 << 30)
    record = BlockRecord.create(tmp_path / "db-02", subject, [(MIB + size - 512, 512)])
    assert list(record.extents(MIB)) == [(size - block, block)]
    assert record.path.stat().st_size < 33 * MIB


def request(command: int, cookie: int, offset: int = 0, length: int = 0) -> bytes:
    header = protocol.REQUEST.pack(protocol.REQUEST_MAGIC, 0, command, cookie, offset, length)
    return header + (b"\xff" * length if command == protocol.WRITE else b"")


@pytest.mark.parametrize("piece", [1, 27, 28, 29, 540, MIB])
def test_parser_records_writes_and_fails_reads_in_any_fragmentation(record: BlockRecord, piece: int) -> None:
    stream = request(protocol.WRITE, 1, 2 * MIB, 512) + request(protocol.READ, 2, 3 * MIB, 512)
    stream += request(protocol.FLUSH, 3) + request(protocol.WRITE, 4, BLOCK, 512)
    stream += request(protocol.WRITE, 5, MIB, 512)[:-1]
    parser = RequestParser(record)
    for at in range(0, len(stream), piece):
        parser.feed(memoryview(stream)[at : at + piece])
    (write,) = parser.pending
    assert (write.offset, write.data, protocol.REPLY.unpack(write.reply)[1:]) == (MIB, b"\xff" * 512, (0, 1))
    others = [reply[1:] for reply in protocol.REPLY.iter_unpack(parser.replies)]
    assert others == [(errno.EIO, 2), (0, 3), (0, 4)]
    assert list(record.extents(MIB)) == [(MIB, BLOCK)]
    assert parser.is_clean


@pytest.mark.parametrize("stream", [request(protocol.DISCONNECT, 1), request(4, 1, MIB, BLOCK), bytes(28)])
def test_parser_rejects_requests_that_it_cannot_record(record: BlockRecord, stream: bytes) -> None:
    with pytest.raises(ConnectionResetError):
        RequestParser(record).feed(memoryview(stream))


@pytest.mark.parametrize(
    ("disk", "confirmed"),
    [
        ("...", ""),
        ("a..", ""),
        ("a.b", ""),
        ("bba", ""),
        ("a", ""),
        ("aa.", "a"),
        ("aab", "ab"),
        ("abb", "ab"),
    ],
)
def test_write_is_confirmed_only_by_its_own_or_concurrent_data(disk: str, confirmed: str) -> None:
    content = b"".join(sector.encode() * 512 for sector in disk)
    writes = [PendingWrite(0, b"a" * 1_024, b"a"), PendingWrite(512, b"b" * 1_024, b"b")]
    confirm_sectors(writes, lambda offset, length: content[offset : offset + length])
    assert b"".join(write.reply for write in writes if not write.unconfirmed).decode() == confirmed


@pytest.mark.parametrize("is_enabled", [False, True])
def test_recording_and_write_holds_need_fast_resync(
    monkeypatch: pytest.MonkeyPatch, *, is_enabled: bool
) -> None:
    monkeypatch.setattr(kernels, "read_version", lambda: (6, 1, 146))
    spec = replace(SPEC, fast_resync=is_enabled, dead_after_ms=3_000, peers={"db-02": ()})
    helpers = HelperLauncher(spec, Mock())
    recording = Recording(spec, Mock(), helpers=helpers, unsent=Mock(), create_link=Mock(), log=Mock())
    state = Mock(chunk_bytes=MIB, sync_action="idle", raid_disks=2, members=[Mock(bad_blocks=False)] * 2)
    state.is_fine = state.is_wrapped = False
    assert (recording.can_start(state), helpers.can_hold) == (is_enabled, is_enabled)
    for state.is_fine, state.is_wrapped in ((True, False), (False, True)):
        assert not recording.can_start(state)


class RacingDisks:
    """Two legs whose halves of the application's writes complete at random times. Values recur often."""

    def __init__(self, extents: list[Extent], seed: int) -> None:
        self.local, self.target = dict.fromkeys(extents, b"a"), dict.fromkeys(extents, b"stale")
        self._random = random.Random(seed)
        self._pending = dict[Extent, tuple[dict[Extent, bytes], bytes]]()

    def copy(self, extents: Sequence[Extent]) -> dict[Extent, bytes]:
        data = self._read(extents)
        self._run_application()
        self.target.update(data)
        self._run_application()
        return data

    def read_settled(self, extents: Sequence[Extent]) -> dict[Extent, bytes]:
        for extent in list(self._pending):
            self._complete(extent)
        return self._read(extents) if extents else {}

    def _read(self, extents: Sequence[Extent]) -> dict[Extent, bytes]:
        self._run_application()
        return {extent: self.local[extent] for extent in extents}

    def _complete(self, extent: Extent) -> None:
        leg, value = self._pending.pop(extent)
        leg[extent] = value

    def _run_application(self) -> None:
        for extent in self._random.choices(list(self.local), k=len(self.local)):
            if extent in self._pending:
                self._complete(extent)
            else:
                first, second = self._random.sample([self.local, self.target], 2)
                first[extent] = self._random.choice((b"a", b"b"))
                self._pending[extent] = second, first[extent]


@pytest.mark.parametrize("seed", range(5))
def test_copy_that_overwrote_a_newer_write_stays_in_the_record(record: BlockRecord, seed: int) -> None:
    extents = [(offset, BLOCK) for offset in range(0, 4 * MIB, 2 * BLOCK)]
    for offset, length in extents:
        record.add_leg_write(MIB + offset, length)
    disks = RacingDisks(extents, seed)
    copy_validated(record, disks)
    disks.read_settled([])
    differing = {extent for extent in extents if disks.local[extent] != disks.target[extent]}
    assert differing <= set(record.extents(MIB)) < set(extents)


def test_pipeline_copies_extents_to_the_data_offset_and_reports_short_reads(tmp_path: Path) -> None:
    array, leg, data = tmp_path / "array", tmp_path / "leg", random.Random(1).randbytes(MIB)
    array.write_bytes(data)
    leg.touch()
    pipeline = Pipeline(str(array), str(leg), BLOCK, lambda: None)
    extents = [(offset, BLOCK) for offset in range(0, MIB, BLOCK)]
    copied = pipeline.run(extents, QueueDepth(), write=True)
    assert leg.read_bytes()[BLOCK:] == b"".join(copied[extent] for extent in extents) == data
    with pytest.raises(OSError, match="cannot read"):
        pipeline.run([(MIB, BLOCK)], QueueDepth(), write=False)


def test_queue_depth_grows_on_a_fast_disk_and_shrinks_when_requests_queue() -> None:
    depth = QueueDepth()
    for duration_s, expected in ((0.002, 64), (0.02, 4), (0.003, 64)):
        for _ in range(1_000):
            depth.observe(duration_s)
        assert depth.value == expected


@pytest.mark.parametrize(
    "change",
    [
        {"events": 39},
        {"events": 43},
        {"features": 3},
        {"size_sectors": 8},
        {"created": 1},
        {"roles": [FAULTY, 1]},
    ],
    ids=str,
)
def test_record_is_not_applied_to_a_disk_that_has_changed(tmp_path: Path, change: dict[str, Any]) -> None:
    def parse(disk: DiskLeg) -> Any:
        return asyncio.run(read_leg(Image(disk.image())))

    local = DiskLeg(number=0, device=DEVICES[0], dirty=[0])
    recording = Recording(SPEC, Mock(), helpers=Mock(), unsent=Mock(), create_link=Mock(), log=Mock())
    subject = SUBJECT._replace(superblock=local.superblock().hex(), min_events=40)
    recording.record = BlockRecord.create(tmp_path / "db-02", subject)
    assert not recording.find_obstacle(parse(local), parse(DiskLeg()))
    assert recording.find_obstacle(parse(local), parse(replace(DiskLeg(), **change)))


def test_kernels_with_known_faults_get_no_recording() -> None:
    assert all(map(kernels.can_record, [(6, 1, 146), (6, 12, 39), (6, 17, 0)]))
    assert not any(map(kernels.can_record, [(), (5, 14, 0), (6, 1, 145), (6, 8, 0), (6, 18, 15)]))


def test_only_a_kernel_that_needs_it_is_made_to_wake_the_array(monkeypatch: pytest.MonkeyPatch) -> None:
    md = MdControls("no-such-array")
    monkeypatch.setattr(kernels, "read_version", lambda: (6, 12, 39))
    md.keep_active()
    monkeypatch.setattr(kernels, "read_version", lambda: (6, 1, 146))
    with pytest.raises(FileNotFoundError):
        md.keep_active()


def test_helper_whose_guard_outlives_it_counts_as_exited(
    record: BlockRecord, monkeypatch: pytest.MonkeyPatch
) -> None:
    pidfd_open = Mock(side_effect=OSError(errno.EINVAL, "Linux 6.1 reports this for a former session leader"))
    monkeypatch.setattr(syscalls, "pidfd_open", pidfd_open)
    monkeypatch.setattr(termination, "_find_lock_owners", lambda _inode: [1 << 30])
    termination.kill_relays(record.directory.parent)
    pidfd_open.assert_called_once()


def test_pipeline_reads_a_leg_from_its_own_data_offset(tmp_path: Path) -> None:
    local, leg = tmp_path / "local", tmp_path / "leg"
    local.write_bytes(b"".join(bytes([number]) * BLOCK for number in range(4)))
    leg.write_bytes(bytes(3 * BLOCK))
    pipeline = Pipeline(str(local), str(leg), BLOCK, lambda: None, read_offset_bytes=2 * BLOCK)
    pipeline.run([(BLOCK, BLOCK)], QueueDepth(), write=True)
    assert leg.read_bytes() == bytes(2 * BLOCK) + bytes([3]) * BLOCK
