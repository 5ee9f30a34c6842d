"""Tests for `UnsentWrites`, the source's persistent record of async writes that a target may not have
received.
"""

import asyncio
import fcntl
import json
import shutil
from pathlib import Path
from unittest.mock import ANY
from uuid import UUID

import pytest

from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.relay.backlog import AcceptedWrite, LagReport, WriteRecord
from recovery_kits.mirror.replication.unsent import UnsentWrites
from tests.kits.mirror.virtual_loop import on_virtual_loop
from tests.support.waiting import on_loop

LEG, OTHER = UUID(int=7), UUID(int=8)
SIZE_BYTES, DATA_AT, CHUNK = 16 << 20, 1 << 20, 1 << 16


@pytest.fixture
def unsent(tmp_path: Path) -> UnsentWrites:
    return after_a_restart(tmp_path)


def after_a_restart(tmp_path: Path) -> UnsentWrites:
    """Return a new `UnsentWrites` on the existing files, as a restarted agent would create it."""
    return UnsentWrites(tmp_path / "state/m.owed.json", tmp_path / "run", print)


async def register_relay(unsent: UnsentWrites, *outstanding: int) -> Path:
    """Register a relay to db-02 that is not running and has unsent writes at these offsets. Return its
    directory.
    """
    directory = unsent.create_relay_directory("db-02")
    record = WriteRecord(directory / "record", SIZE_BYTES)
    for offset in outstanding:
        record.add(AcceptedWrite(offset, 4_096, 0))
    await unsent.require_full_resync("db-02")
    await unsent.use_record("db-02", directory)
    return directory


@on_loop
async def test_node_without_relay_has_no_unsent_chunks(unsent: UnsentWrites) -> None:
    await unsent.load(LEG)
    assert unsent.unsent_chunks("db-02", DATA_AT, CHUNK) == Chunks()
    assert unsent.undrained == ""
    assert await unsent.wait_until_drained("db-02")


@on_loop
async def test_unsent_chunks_are_unknown_until_relay_record_is_registered(
    unsent: UnsentWrites, tmp_path: Path
) -> None:
    await unsent.load(LEG)
    await unsent.require_full_resync("db-02")
    again = after_a_restart(tmp_path)
    await again.load(LEG)
    assert again.unsent_chunks("db-02", DATA_AT, CHUNK) is None
    await register_relay(unsent, 0, DATA_AT, DATA_AT + 5 * CHUNK)
    await again.load(LEG)
    # The write to md's metadata area is ignored.
    assert again.unsent_chunks("db-02", DATA_AT, CHUNK) == Chunks(((0, 0), (5, 5)))
    assert again.undrained == str(LEG)


@on_loop
async def test_missing_relay_record_makes_unsent_chunks_unknown(unsent: UnsentWrites) -> None:
    await unsent.load(LEG)
    directory = await register_relay(unsent)
    assert unsent.unsent_chunks("db-02", DATA_AT, CHUNK) == Chunks()
    (directory / "record").unlink()
    assert unsent.unsent_chunks("db-02", DATA_AT, CHUNK) is None


@on_loop
async def test_state_file_for_different_leg_is_ignored(unsent: UnsentWrites, tmp_path: Path) -> None:
    await unsent.load(LEG)
    await register_relay(unsent)
    again = after_a_restart(tmp_path)
    await again.load(OTHER)
    assert again.unsent_chunks("db-02", DATA_AT, CHUNK) == Chunks()
    await again.load()
    assert again.undrained == str(LEG)  # The file is unchanged until a record for the other leg is written.


@pytest.mark.slow
@on_loop
async def test_drain_waits_while_relay_makes_progress(
    unsent: UnsentWrites, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recovery_kits.mirror.replication.unsent._DRAIN_STALL_TIMEOUT_S", 1.0)
    await unsent.load(LEG)
    directory = await register_relay(unsent, DATA_AT)
    told = iter([LagReport(at_ms=1, lag_bytes=9_000 - sent, lag_ms=9) for sent in range(15)])
    last = LagReport(at_ms=1, lag_bytes=8_000, lag_ms=9)
    monkeypatch.setattr(unsent, "report", lambda _node: next(told, last))  # The report is polled every 0.1 s.
    with (directory / "record").open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # A running relay holds this lock.
        assert not await unsent.wait_until_drained("db-02")
    assert next(told, None) is None, "it was given up while it sent"


@on_loop
async def test_relay_that_exited_with_backlog_is_not_drained(unsent: UnsentWrites) -> None:
    await unsent.load(LEG)
    directory = await register_relay(unsent, DATA_AT)
    LagReport(at_ms=1, lag_bytes=4_096, lag_ms=9).write(directory / "report")
    assert not await unsent.wait_until_drained("db-02")
    assert not await unsent.wait_until_drained(
        "db-02"
    )  # The result stays the same until the loss has been recorded.
    await unsent.require_full_resync("db-02")
    assert unsent.unsent_chunks("db-02", DATA_AT, CHUNK) is None
    assert await unsent.wait_until_drained("db-02")


@on_loop
async def test_drained_relay_leaves_no_unsent_state(unsent: UnsentWrites, tmp_path: Path) -> None:
    await unsent.load(LEG)
    directory = await register_relay(unsent)
    LagReport(at_ms=1, lag_bytes=0, lag_ms=0, drained=True).write(directory / "report")
    assert await unsent.wait_until_drained("db-02")
    again = after_a_restart(tmp_path)
    await again.load(LEG)
    assert again.undrained == ""


@on_loop
async def test_malformed_state_file_raises_instead_of_loading_as_empty(
    unsent: UnsentWrites, tmp_path: Path
) -> None:
    (tmp_path / "state").mkdir()
    (tmp_path / "state/m.owed.json").write_text('{"nodes": 3}')
    with pytest.raises(OSError, match=r"cannot parse .*m\.owed\.json: .*full-resync"):
        await unsent.load(LEG)


@on_loop
async def test_unknown_fields_are_preserved_while_leg_is_unchanged(
    unsent: UnsentWrites, tmp_path: Path
) -> None:
    note = tmp_path / "state/m.owed.json"
    await unsent.load(LEG)
    await unsent.require_full_resync("db-02")
    note.write_text(json.dumps({**json.loads(note.read_text()), "since": "noon"}))
    again = after_a_restart(tmp_path)
    await again.load(LEG)
    await again.clear("db-02")
    assert json.loads(note.read_text()) == {"leg": str(LEG), "nodes": {}, "since": "noon", "serial": ANY}
    await again.load(OTHER)
    await again.require_full_resync("db-02")
    assert json.loads(note.read_text()) == {"leg": str(OTHER), "nodes": {"db-02": ""}, "serial": ANY}


@on_loop
async def test_newer_state_file_format_is_rejected_and_left_unchanged(
    unsent: UnsentWrites, tmp_path: Path
) -> None:
    note = tmp_path / "state/m.owed.json"
    note.parent.mkdir()
    note.write_text(text := '{"format": 2}')
    with pytest.raises(OSError, match=r"cannot parse .*m.owed.json: .* format 2, .* reinstall"):
        await unsent.load(LEG)
    assert note.read_text() == text


def test_lag_report_ignores_unknown_fields_and_requires_known_ones(tmp_path: Path) -> None:
    (tmp_path / "report").write_text('{"at_ms": 1, "lag_bytes": 2, "lag_ms": 3, "mood": "good"}')
    assert LagReport.read(tmp_path / "report") == LagReport(1, 2, 3)
    (tmp_path / "report").write_text('{"at_ms": 1, "mood": "good"}')
    assert LagReport.read(tmp_path / "report") is None


def test_concurrent_and_cancelled_saves_lose_no_update(tmp_path: Path) -> None:
    async def run() -> None:
        unsent = UnsentWrites(tmp_path / "m.owed.json", tmp_path, print)
        saves = [asyncio.create_task(unsent.require_full_resync(node)) for node in "abc"]
        await asyncio.sleep(0)
        saves[0].cancel()
        await asyncio.wait(saves)
        await unsent.clear("b")
        await unsent.load()
        assert [node for node in "abc" if node in unsent] == ["a", "c"]

    asyncio.run(run())


@on_virtual_loop
async def test_clear_that_races_with_a_save_takes_effect_after_it(unsent: UnsentWrites) -> None:
    await unsent.load(LEG)
    saving = asyncio.create_task(unsent.require_full_resync("db-02"))
    while not unsent._saving.locked():  # noqa: ASYNC110 (the save has no event to wait for)
        await asyncio.sleep(0)
    await unsent.clear("db-02")
    await saving
    await unsent.load(LEG)
    assert "db-02" not in unsent


@on_virtual_loop
async def test_relay_from_before_a_reboot_is_not_awaited_and_its_writes_stay_unknown(
    unsent: UnsentWrites, tmp_path: Path
) -> None:
    await unsent.load(LEG)
    await register_relay(unsent, DATA_AT)
    shutil.rmtree(tmp_path / "run")
    assert await unsent.wait_until_drained("db-02")
    assert unsent.unsent_chunks("db-02", DATA_AT, CHUNK) is None
