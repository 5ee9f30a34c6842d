"""Tests that the notice log is bounded and ordered, that its IDs increase, and that disk faults lose only
history.
"""

import asyncio
import errno
import logging
import shutil
import threading
import time
from pathlib import Path

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from agent.core.effects import Kind, Notice, Severity
from agent.core.enums import Action, Outcome, Reason
from agent.core.ids import HierarchyId, Instant, NodeId, Tag
from agent.storage import notice_log as module
from agent.storage.notice_log import MAX_NOTICES, NoticeLog
from tests.support.waiting import on_loop, until

pytestmark = pytest.mark.slow

ME = NodeId("db-01")


def notice(text: str = "it works again", severity: Severity = Severity.INFO) -> Notice:
    return Notice(
        at=Instant(5),
        kind=Kind.RESOURCE_RECOVERED,
        severity=severity,
        text=text,
        hierarchy=HierarchyId("garoon"),
        tag=Tag("ip-vip"),
        action=Action.RECOVER,
        took_ms=12,
        reason=Reason.OWNER_LOST,
    )


async def open_log(path: Path) -> NoticeLog:
    log = NoticeLog(path, ME)
    await log.load()
    return log


@on_loop
async def test_notices_are_reloaded_after_restart(tmp_path: Path) -> None:
    log = await open_log(tmp_path / "events.jsonl")
    for number in range(3):
        log.add(notice(f"{number}: a newline \n, an umlaut ä"))
    await log.flush()
    again = await open_log(tmp_path / "events.jsonl")
    assert list(again.all()) == list(log.all())
    assert (tmp_path / "events.jsonl").stat().st_mode & 0o777 == 0o600


@on_loop
async def test_newest_returns_latest_or_following_notices_in_order(tmp_path: Path) -> None:
    log = await open_log(tmp_path / "events.jsonl")
    assert log.newest(5) == []
    before = log.last_id
    for number in range(10):
        log.add(notice(str(number)))
    assert [each.id - before for each in log.newest(3)] == [8, 9, 10]
    assert [each.id - before for each in log.newest(99)] == list(range(1, 11))
    assert [each.id - before for each in log.newest(3, after=before + 4)] == [5, 6, 7]
    assert log.newest(3, after=before + 10) == []
    assert log.newest(3, after=2**63) == []
    assert [each.notice.text for each in log.newest(1)] == ["9"]


@on_loop
async def test_ids_increase_across_restarts_and_crashes(tmp_path: Path) -> None:
    seen = [0]
    for life in range(4):
        log = await open_log(tmp_path / "events.jsonl")
        for _ in range(5):
            log.add(notice())
        if life % 2:
            await log.flush()  # The other runs simulate a crash before the flush.
        ids = [each.id for each in log.newest(5)]
        assert ids == sorted(set(ids))
        assert ids[0] > seen[-1] or life % 2, "the number of what a crash lost is given again"
        seen += ids


@on_loop
async def test_log_is_bounded_in_memory_and_on_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "DISK_TIMEOUT_S", 60.0)  # A busy host needs seconds to decode a full log.
    monkeypatch.setattr(module._log, "disabled", True)
    path = tmp_path / "events.jsonl"
    log = await open_log(path)
    for _ in range(50):
        for _ in range(500):
            log.add(notice())
        await log.flush()
        assert len(path.read_bytes().splitlines()) <= 2 * MAX_NOTICES
    assert len(list(log.all())) == MAX_NOTICES
    again = await open_log(path)
    assert list(again.all()) == list(log.all())


@on_loop
async def test_unwritten_notices_are_bounded_between_flushes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "DISK_TIMEOUT_S", 60.0)  # A busy host needs seconds to decode a full log.
    monkeypatch.setattr(module._log, "disabled", True)
    log = await open_log(tmp_path / "events.jsonl")
    for _ in range(3 * MAX_NOTICES):
        log.add(notice())
    assert len(log._unwritten) == MAX_NOTICES
    await log.flush()
    assert list((await open_log(tmp_path / "events.jsonl")).all()) == list(log.all())


@on_loop
async def test_notice_appended_after_truncated_line_is_readable(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    log = await open_log(path)
    for text in ("whole", "half"):
        log.add(notice(text))
    await log.flush()
    path.write_bytes(path.read_bytes()[:-20])
    log = await open_log(path)
    log.add(notice("next"))
    await log.flush()
    assert [each.notice.text for each in (await open_log(path)).all()] == ["whole", "next"]


@on_loop
async def test_corrupt_lines_are_skipped(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    log = await open_log(path)
    for number in range(3):
        log.add(notice(str(number)))
    await log.flush()
    first, second, third = path.read_bytes().splitlines()
    path.write_bytes(b"\n".join([first, b"", b"{", b"\xff\x00", b"[1]", second, third[:-9]]))
    again = await open_log(path)
    assert [each.notice.text for each in again.all()] == ["0", "1"]
    again.add(notice("after"))
    assert again.newest(1)[0].id > log.last_id


@pytest.mark.parametrize("lost", ["deleted", "emptied", "the whole directory", "rotated"])
@on_loop
async def test_ids_are_not_reused_after_file_is_lost(tmp_path: Path, lost: str) -> None:
    home = tmp_path / "state"
    home.mkdir()
    log = await open_log(home / "events.jsonl")
    for _ in range(50):
        log.add(notice())
    await log.flush()
    match lost:
        case "deleted":
            (home / "events.jsonl").unlink()
        case "emptied":
            (home / "events.jsonl").write_bytes(b"")
        case "rotated":
            (home / "events.jsonl").rename(home / "events.jsonl.1")
            log.add(notice("the agent goes on with a new file"))
            await log.flush()
        case _:
            shutil.rmtree(home)
            home.mkdir()
    await asyncio.sleep(0.06)  # IDs are based on the time and assume fewer than one notice per millisecond.
    again = await open_log(home / "events.jsonl")
    again.add(notice())
    assert again.newest(1)[0].id > log.last_id


@on_loop
async def test_ids_are_not_reused_when_file_is_stale(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "events.jsonl"
    with monkeypatch.context() as patch:
        patch.setattr(module, "_unused_id", lambda: 1)  # The first release started its IDs at 1.
        log = await open_log(path)
    log.add(notice())
    await log.flush()
    for _ in range(2 * module.ID_GAP):
        log.add(notice())
    again = await open_log(path)
    again.add(notice())
    assert again.newest(1)[0].id > log.last_id


@on_loop
async def test_notice_with_values_of_newer_version_is_shown_and_preserved(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    log = await open_log(path)
    log.add(notice("the disk is nearly full", Severity.ALARM))
    await log.flush()
    line = msgspec.json.decode(path.read_bytes())
    line["id"] += 5_000
    line["mood"] = line["notice"]["mood"] = "good"
    line["notice"] |= {"kind": "disk-nearly-full", "severity": "panic", "action": "grow", "reason": "new"}
    path.write_bytes(msgspec.json.encode(line) + b"\n")
    again = await open_log(path)
    (told,) = again.all()
    assert (told.kind, told.notice.kind, told.notice.text) == (
        *("disk-nearly-full", Kind.OTHER),
        "the disk is nearly full",
    )
    assert (told.notice.severity, told.notice.action, told.notice.reason) == (Severity.WARNING, None, None)
    again.add(notice())
    assert again.newest(1)[0].id > line["id"]
    again._file_error = "the disk was full"  # Force a rewrite of the whole file.
    await again.flush()
    first, _ = map(msgspec.json.decode, path.read_bytes().splitlines())
    assert first["notice"]["kind"] == "disk-nearly-full"


@on_loop
async def test_outcome_is_parsed_from_text_of_legacy_notice(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    said = {"at": 1, "kind": "action-finished", "severity": "warning", "text": "restore: timed-out: 5 s"}
    path.write_bytes(msgspec.json.encode({"id": 1, "time": 1.0, "node": ME, "notice": said}) + b"\n")
    (told,) = (await open_log(path)).all()
    assert told.notice.outcome is Outcome.TIMED_OUT


WORD = st.sampled_from(["", "db-02", "影武者", "\0"])
PLAIN = st.none() | st.booleans() | st.integers() | WORD
JSON = PLAIN | st.lists(PLAIN, max_size=3) | st.dictionaries(WORD, PLAIN, max_size=3)


@settings(max_examples=100)
@given(changes=st.dictionaries(st.sampled_from(["kind", "severity", "action", "reason", "text", "at"]), JSON))
@example(changes={"kind": ""})
def test_arbitrary_notice_kind_round_trips(changes: dict[str, object]) -> None:
    said = msgspec.to_builtins(notice()) | changes
    line = module._Line(7, 1.0, ME, said)
    try:
        logged = module._to_notice(line)
    except msgspec.ValidationError:  # A field has the wrong type, which no version writes.
        return
    kind = said["kind"] or Kind.OTHER.value  # No version has a kind without a name.
    assert logged.kind == kind
    assert msgspec.json.decode(module.encode_notice(logged))["notice"]["kind"] == kind


@on_loop
async def test_unreadable_file_loses_only_history(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "events.jsonl").mkdir()
    log = await open_log(tmp_path / "events.jsonl")
    log.add(notice())
    await log.flush()
    assert len(log.newest(5)) == 1
    assert log.newest(1)[0].id >= int(time.time()) - 60, "above all that the file may hold"
    assert "so earlier events are not shown" in caplog.text
    assert "kept only in memory" in caplog.text


@on_loop
async def test_full_disk_is_logged_once_and_notices_are_written_later(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    path = tmp_path / "events.jsonl"
    log = await open_log(path)
    with monkeypatch.context() as patched:
        patched.setattr(log, "_write", full)
        for number in range(3):
            log.add(notice(str(number)))
            await log.flush()
    assert caplog.text.count("kept only in memory") == 1
    await log.flush()
    assert [each.notice.text for each in (await open_log(path)).all()] == ["0", "1", "2"]
    log.add(notice("3"))
    await log.flush()
    assert len(path.read_bytes().splitlines()) == 4


@on_loop
async def test_hung_disk_does_not_block_adding_or_flushing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "DISK_TIMEOUT_S", 20.0)
    log, back = await open_log(tmp_path / "events.jsonl"), threading.Event()
    write = log._write
    monkeypatch.setattr(log, "_write", lambda *args, **kwargs: (back.wait(30), write(*args, **kwargs)))
    log.add(notice("1"))
    # Use the short timeout only while the disk hangs, because a working disk may be slow.
    with monkeypatch.context() as impatient:
        impatient.setattr(log._disk._runner, "_timeout_s", 0.05)
        await log.flush()
    log.add(notice("2"))
    await log.flush()
    assert len(log.newest(9)) == 2
    back.set()
    await until(lambda: not log._disk.pending_count)
    await log.flush()
    assert [each.notice.text for each in (await open_log(tmp_path / "events.jsonl")).all()] == ["1", "2"]


@on_loop
async def test_concurrent_flushes_preserve_order(tmp_path: Path) -> None:
    """The final flush at shutdown can overlap a periodic flush."""
    log = await open_log(tmp_path / "events.jsonl")
    flushes = []
    for number in range(20):
        log.add(notice(str(number)))
        flushes.append(asyncio.create_task(log.flush()))
        await asyncio.sleep(0)
    await asyncio.gather(*flushes)
    written = [each.notice.text for each in (await open_log(tmp_path / "events.jsonl")).all()]
    assert written == [str(number) for number in range(20)]


@on_loop
async def test_run_flushes_periodically_until_cancelled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "FLUSH_INTERVAL_S", 0.01)
    log = await open_log(tmp_path / "events.jsonl")
    task = asyncio.create_task(log.run())
    log.add(notice())
    await until((tmp_path / "events.jsonl").exists)
    task.cancel()
    await asyncio.wait([task])


@pytest.mark.parametrize(
    ("severity", "level"),
    [(Severity.INFO, logging.INFO), (Severity.WARNING, logging.WARNING), (Severity.ALARM, logging.ERROR)],
)
def test_notice_is_logged_at_level_of_its_severity(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, severity: Severity, level: int
) -> None:
    caplog.set_level(logging.INFO)
    NoticeLog(tmp_path / "events.jsonl", ME).add(notice("it works", severity))
    (record,) = caplog.records
    assert (record.levelno, record.message) == (level, "resource-recovered garoon ip-vip: it works")
