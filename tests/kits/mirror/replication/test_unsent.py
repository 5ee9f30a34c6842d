"""What a source remembers of copies that may be behind."""

from __future__ import annotations

import fcntl
import json
from pathlib import Path
from uuid import UUID

import pytest

from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.relay.backlog import Accepted, LagReport, WriteRecord
from recovery_kits.mirror.replication.unsent import Unsent
from tests.support.waiting import on_loop

LEG, OTHER = UUID(int=7), UUID(int=8)
SIZE_BYTES, DATA_AT, CHUNK = 16 << 20, 1 << 20, 1 << 16


@pytest.fixture
def unsent(tmp_path: Path) -> Unsent:
    return after_a_restart(tmp_path)


def after_a_restart(tmp_path: Path) -> Unsent:
    """What an agent that has just started makes of what is there."""
    return Unsent(tmp_path / "state/m.owed.json", tmp_path / "run", print)


async def begun(unsent: Unsent, *outstanding: int) -> Path:
    """A relay to db-02 whose record has writes at these offsets; it isn't running."""
    directory = unsent.room("db-02")
    record = WriteRecord(directory / "record", SIZE_BYTES)
    for offset in outstanding:
        record.add(Accepted(offset, 4_096, 0))
    await unsent.everything("db-02")
    await unsent.known("db-02", directory)
    return directory


@on_loop
async def test_nothing_is_owed_to_whom_no_relay_was_started(unsent: Unsent) -> None:
    await unsent.load(LEG)
    assert unsent.lacking("db-02", DATA_AT, CHUNK) == Chunks()
    assert unsent.undrained == ""
    assert await unsent.drained("db-02")


@on_loop
async def test_until_a_leg_is_added_everything_is_owed_and_then_what_the_record_says(
    unsent: Unsent, tmp_path: Path
) -> None:
    await unsent.load(LEG)
    await unsent.everything("db-02")
    again = after_a_restart(tmp_path)
    await again.load(LEG)
    assert again.lacking("db-02", DATA_AT, CHUNK) is None
    await begun(unsent, 0, DATA_AT, DATA_AT + 5 * CHUNK)
    await again.load(LEG)
    assert again.lacking("db-02", DATA_AT, CHUNK) == Chunks(((0, 0), (5, 5)))  # md's own area is md's
    assert again.undrained == str(LEG)


@on_loop
async def test_a_record_that_is_gone_tells_nothing(unsent: Unsent) -> None:
    await unsent.load(LEG)
    directory = await begun(unsent)
    assert unsent.lacking("db-02", DATA_AT, CHUNK) == Chunks()
    (directory / "record").unlink()
    assert unsent.lacking("db-02", DATA_AT, CHUNK) is None


@on_loop
async def test_a_note_about_another_leg_is_void(unsent: Unsent, tmp_path: Path) -> None:
    await unsent.load(LEG)
    await begun(unsent)
    again = after_a_restart(tmp_path)
    await again.load(OTHER)
    assert again.lacking("db-02", DATA_AT, CHUNK) == Chunks()
    await again.load()
    assert again.undrained == str(LEG)  # until there is another to write


@on_loop
async def test_a_relay_is_waited_for_as_long_as_it_sends(
    unsent: Unsent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recovery_kits.mirror.replication.unsent._STUCK_S", 1.0)
    await unsent.load(LEG)
    directory = await begun(unsent, DATA_AT)
    told = iter([LagReport(at_ms=1, lag_bytes=9_000 - sent, lag_ms=9) for sent in range(15)])
    last = LagReport(at_ms=1, lag_bytes=8_000, lag_ms=9)
    monkeypatch.setattr(unsent, "report", lambda _node: next(told, last))  # at each look, every 0.1 s
    with (directory / "record").open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # as its relay does while it lives
        assert not await unsent.drained("db-02")
    assert next(told, None) is None, "it was given up while it sent"


@on_loop
async def test_what_a_relay_had_to_send_when_it_ended_is_owed(unsent: Unsent) -> None:
    await unsent.load(LEG)
    directory = await begun(unsent, DATA_AT)
    LagReport(at_ms=1, lag_bytes=4_096, lag_ms=9).write(directory / "report")
    assert not await unsent.drained("db-02")
    assert not await unsent.drained("db-02")  # until that has been told
    await unsent.everything("db-02")
    assert unsent.lacking("db-02", DATA_AT, CHUNK) is None
    assert await unsent.drained("db-02")


@on_loop
async def test_nothing_is_owed_when_everything_was_sent(unsent: Unsent, tmp_path: Path) -> None:
    await unsent.load(LEG)
    directory = await begun(unsent)
    LagReport(at_ms=1, lag_bytes=0, lag_ms=0, drained=True).write(directory / "report")
    assert await unsent.drained("db-02")
    again = after_a_restart(tmp_path)
    await again.load(LEG)
    assert again.undrained == ""


@on_loop
async def test_a_note_that_can_not_be_read_is_no_empty_one(unsent: Unsent, tmp_path: Path) -> None:
    (tmp_path / "state").mkdir()
    (tmp_path / "state/m.owed.json").write_text('{"nodes": 3}')
    with pytest.raises(OSError, match=r"m\.owed\.json can't be understood: .*full-resync"):
        await unsent.load(LEG)


@on_loop
async def test_what_a_later_version_notes_besides_is_kept_as_long_as_the_leg_is_the_same(
    unsent: Unsent, tmp_path: Path
) -> None:
    note = tmp_path / "state/m.owed.json"
    await unsent.load(LEG)
    await unsent.everything("db-02")
    note.write_text(json.dumps({**json.loads(note.read_text()), "since": "noon"}))
    again = after_a_restart(tmp_path)
    await again.load(LEG)
    await again.settle("db-02")
    assert json.loads(note.read_text()) == {"leg": str(LEG), "nodes": {}, "since": "noon"}
    await again.load(OTHER)
    await again.everything("db-02")
    assert json.loads(note.read_text()) == {"leg": str(OTHER), "nodes": {"db-02": ""}}


@on_loop
async def test_a_later_format_is_left_as_it_is(unsent: Unsent, tmp_path: Path) -> None:
    note = tmp_path / "state/m.owed.json"
    note.parent.mkdir()
    note.write_text(text := '{"format": 2}')
    with pytest.raises(
        OSError, match=r"m.owed.json can't be understood: .* format 2, .* install that version"
    ):
        await unsent.load(LEG)
    assert note.read_text() == text


def test_a_relay_of_a_later_version_may_tell_more(tmp_path: Path) -> None:
    (tmp_path / "report").write_text('{"at_ms": 1, "lag_bytes": 2, "lag_ms": 3, "mood": "good"}')
    assert LagReport.read(tmp_path / "report") == LagReport(1, 2, 3)
    (tmp_path / "report").write_text('{"at_ms": 1, "mood": "good"}')
    assert LagReport.read(tmp_path / "report") is None
