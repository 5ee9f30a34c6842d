"""Tests that a destination's outbox delivers notices in order and at least once, despite failures and
restarts.
"""

import asyncio
import errno
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from agent.config.schema.notify import NotifyTable
from agent.core.effects import Kind, Severity
from agent.core.ids import HierarchyId, Tag
from agent.core.text.phrases import message
from agent.notify import outbox as module
from agent.notify.contract import NotSentError
from agent.notify.cursor import PositionFile
from agent.notify.filters import NoticeFilter
from agent.notify.message import NoticeMessage
from agent.notify.outbox import Outbox, retry_delay_s
from agent.storage import notice_log
from agent.storage.notice_log import NoticeLog
from tests.notify.messages import ME, notice
from tests.support.messages import english
from tests.support.services import make_conditions
from tests.support.waiting import on_loop, until


@dataclass
class ScriptedDestination:
    """A fake notification destination that records messages, raises if `fails` is true, and blocks while
    `gate` is cleared.
    """

    received: list[NoticeMessage] = field(default_factory=list)
    attempts: int = 0
    fails: Callable[[NoticeMessage], bool] = lambda _message: False
    error: Exception = field(default_factory=lambda: NotSentError("it is down"))
    gate: asyncio.Event = field(default_factory=asyncio.Event)

    def __post_init__(self) -> None:
        self.gate.set()

    @property
    def texts(self) -> list[str]:
        return [each.text for each in self.received]

    async def warm_up(self) -> None:
        """Do nothing, because this destination has no client to load."""

    async def send(self, message: NoticeMessage) -> None:
        self.attempts += 1
        await self.gate.wait()
        if self.fails(message):
            raise self.error
        self.received.append(message)


@dataclass
class AgentRun:
    """The notice log, destination and outbox of one run of the agent."""

    home: Path
    log: NoticeLog
    destination: ScriptedDestination
    outbox: Outbox
    emitted: list[tuple[Kind, Severity, str]]

    def add(self, *texts: str, **how: Any) -> None:
        for text in texts:
            self.log.add(notice(text, **how))

    def position(self) -> str:
        path = self.home / "notify" / "ops.position"
        return path.read_text() if path.exists() else ""


@asynccontextmanager
async def agent_run(
    home: Path, destination: ScriptedDestination, table: NotifyTable | None = None, *, flush: bool = True
) -> AsyncIterator[AgentRun]:
    log, told = NoticeLog(home / "events.jsonl", ME), list[tuple[Kind, Severity, str]]()
    await log.load()
    wants = NoticeFilter(table or NotifyTable(kind="script"), {Tag("db"): HierarchyId("other")})
    outbox = Outbox(
        "ops",
        destination,
        wants,
        log,
        position=PositionFile(home / "notify", "ops"),
        cluster="shop",
        node=ME,
        conditions=make_conditions(lambda kind, severity, text: told.append((kind, severity, text))),
    )
    log.on_add = outbox.wake
    task = asyncio.create_task(outbox.run())
    try:
        yield AgentRun(home, log, destination, outbox, told)
        assert not task.done()
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
        if flush:
            await log.flush()


@pytest.fixture(autouse=True)
def _soon(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the retry delay, and make every new notice log start at ID 1, as if the clock had been set
    back.
    """
    monkeypatch.setattr(module, "retry_delay_s", lambda _tries: 0.001)
    monkeypatch.setattr(notice_log, "_unused_id", lambda: 1)


@on_loop
async def test_new_destination_receives_only_new_notices_in_order(tmp_path: Path) -> None:
    old = NoticeLog(tmp_path / "events.jsonl", ME)
    old.add(notice("before"))
    await old.flush()
    async with agent_run(tmp_path, ScriptedDestination()) as ops:
        ops.add(*map(str, range(50)))
        await until(lambda: len(ops.destination.received) == 50)
        ops.add("later")
        await until(lambda: len(ops.destination.received) == 51)
    assert ops.destination.texts == [*map(str, range(50)), "later"]
    ids = [each.id for each in ops.destination.received]
    assert ids == sorted(ids)


@on_loop
async def test_failed_send_is_retried_without_reordering(tmp_path: Path) -> None:
    destination = ScriptedDestination(fails=lambda _message: True)
    async with agent_run(tmp_path, destination) as ops:
        ops.add("1", "2", "3")
        await until(lambda: destination.attempts > 20)
        assert destination.received == []
        destination.fails = lambda message: message.text == "2" and destination.attempts % 5 != 0
        await until(lambda: len(destination.received) == 3)
    assert destination.texts == ["1", "2", "3"]


@on_loop
async def test_only_one_send_is_in_flight_at_once(tmp_path: Path) -> None:
    destination = ScriptedDestination()
    destination.gate.clear()
    async with agent_run(tmp_path, destination) as ops:
        for number in range(100):
            ops.add(str(number))
            await asyncio.sleep(0)
        await until(lambda: destination.attempts == 1)
        for _ in range(20):
            await asyncio.sleep(0)
        assert destination.attempts == 1
        destination.gate.set()
        await until(lambda: len(destination.received) == 100)


@on_loop
async def test_delivery_resumes_from_saved_position_after_restart(tmp_path: Path) -> None:
    first = ScriptedDestination(fails=lambda message: message.text == "3")
    async with agent_run(tmp_path, first) as ops:
        ops.add("1", "2", "3", "4")
        await until(lambda: first.attempts > 5)
    second = ScriptedDestination()
    async with agent_run(tmp_path, second) as ops:
        ops.add("5")
        await until(lambda: len(second.received) == 3)
    third = ScriptedDestination()
    async with agent_run(tmp_path, third) as ops:
        ops.add("6")
        await until(lambda: third.received)
    assert (first.texts, second.texts, third.texts) == (["1", "2"], ["3", "4", "5"], ["6"])


@on_loop
async def test_notice_is_resent_after_crash_before_position_is_saved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, write = ScriptedDestination(), PositionFile.write

    async def crash(self: PositionFile, sent_id: int) -> None:
        if not first.received:
            await write(self, sent_id)

    monkeypatch.setattr(PositionFile, "write", crash)
    async with agent_run(tmp_path, first) as ops:
        ops.add("1", "2")
        await until(lambda: len(first.received) == 2)
    monkeypatch.undo()
    second = ScriptedDestination()
    async with agent_run(tmp_path, second) as ops:
        await until(lambda: len(second.received) == 2)
    assert first.texts == second.texts == ["1", "2"]


@on_loop
async def test_unflushed_notices_lost_in_crash_are_not_reported_as_gap(tmp_path: Path) -> None:
    first = ScriptedDestination()
    async with agent_run(tmp_path, first, flush=False) as ops:
        ops.add("1")
        await until(lambda: first.received)
    second = ScriptedDestination()
    async with agent_run(tmp_path, second) as ops:
        ops.add("2")
        await until(lambda: second.received)
    assert second.texts == ["2"]


@on_loop
async def test_notices_with_reused_ids_are_sent_after_log_is_lost(tmp_path: Path) -> None:
    first = ScriptedDestination()
    async with agent_run(tmp_path, first) as ops:
        ops.add(*map(str, range(20)))
        await until(lambda: len(first.received) == 20)
    (tmp_path / "events.jsonl").unlink()
    second = ScriptedDestination()
    async with agent_run(tmp_path, second) as ops:
        ops.add("anew")
        await until(lambda: second.received)
    assert second.texts == ["anew"]
    assert second.received[0].id == 1


@on_loop
async def test_notices_evicted_from_log_are_replaced_by_dropped_message(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notice_log, "MAX_NOTICES", 10)
    destination = ScriptedDestination(fails=lambda _message: True)
    async with agent_run(tmp_path, destination) as ops:
        ops.add("0")
        await until(lambda: destination.attempts)
        ops.add(*map(str, range(1, 31)))
        destination.fails = lambda _message: False
        await until(lambda: destination.texts[-1:] == ["30"])
    dropped, *rest = destination.received
    assert dropped.kind == "notices-dropped"
    assert dropped.text == english("notices-dropped", count=21, first=1, last=21)
    assert [each.text for each in rest] == [str(number) for number in range(21, 31)]
    assert [each.id for each in destination.received] == list(range(21, 32))


@on_loop
async def test_corrupt_position_file_is_reported_to_destination(tmp_path: Path) -> None:
    (tmp_path / "notify").mkdir()
    (tmp_path / "notify" / "ops.position").write_text("twelve\n")
    destination = ScriptedDestination()
    async with agent_run(tmp_path, destination) as ops:
        ops.add("1")
        await until(lambda: len(destination.received) == 2)
        await until(lambda: ops.position() == "1\n")
    assert english("notices-unknown", before=1) in destination.texts[0]
    assert destination.texts[1] == "1"


@on_loop
async def test_full_disk_only_causes_duplicates_after_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with agent_run(tmp_path, ScriptedDestination()) as ops:
        ops.add("0")
        await until(lambda: ops.destination.received and ops.position() == "1\n")

    def full(_path: Path, _content: bytes) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    first = ScriptedDestination()
    with monkeypatch.context() as patched:
        patched.setattr("agent.notify.cursor.replace_file", full)
        async with agent_run(tmp_path, first) as ops:
            ops.add("1", "2")
            await until(lambda: len(first.received) == 2)
    assert caplog.text.count("ops.position: No space left on device") == 1
    second = ScriptedDestination()
    async with agent_run(tmp_path, second) as ops:
        ops.add("3")
        await until(lambda: len(second.received) == 3)
        await until(lambda: ops.position() == f"{second.received[-1].id}\n")
    assert first.texts + second.texts == ["1", "2", "1", "2", "3"]


@on_loop
async def test_position_read_is_retried_after_io_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = ScriptedDestination(fails=lambda message: message.text == "2")
    async with agent_run(tmp_path, first) as ops:
        ops.add("1", "2")
        await until(lambda: first.attempts > 3)
    reads, read = list[int](), PositionFile._read

    def fail(self: PositionFile) -> int | None:
        reads.append(1)
        if len(reads) < 5:
            raise OSError(errno.EIO, "Input/output error")
        return read(self)

    monkeypatch.setattr(PositionFile, "_read", fail)
    second = ScriptedDestination()
    async with agent_run(tmp_path, second):
        await until(lambda: second.received)
    assert second.texts == ["2"]


@on_loop
async def test_position_advances_past_filtered_notices(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "SAVE_INTERVAL_IDS", 5)
    destination = ScriptedDestination()
    async with agent_run(tmp_path, destination) as ops:
        ops.add(*map(str, range(23)), severity=Severity.INFO)
        await until(lambda: ops.position() == "20\n")
    assert destination.attempts == 0


@on_loop
async def test_destination_failure_and_recovery_each_emit_one_notice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(module, "REPORT_FAILURE_AFTER_S", 0.05)
    destination = ScriptedDestination(fails=lambda _message: True)
    async with agent_run(tmp_path, destination) as ops:
        ops.add("1")
        await until(lambda: ops.emitted)
        tried = destination.attempts
        await until(lambda: destination.attempts > tried + 10)
        destination.fails = lambda _message: False
        await until(lambda: len(ops.emitted) == 2)
    assert ops.emitted == [
        (
            Kind.DESTINATION_FAILED,
            Severity.WARNING,
            message("destination-fails", name="ops", why="it is down"),
        ),
        (Kind.DESTINATION_MENDED, Severity.INFO, message("destination-works", name="ops")),
    ]
    assert caplog.text.count("cannot deliver notices to the destination ops, will retry: it is down") == 1, (
        "not once for each try"
    )


@on_loop
async def test_unexpected_destination_exception_is_logged_and_retried(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    destination = ScriptedDestination(error=ZeroDivisionError("oops"))
    destination.fails = lambda _message: destination.attempts < 3
    async with agent_run(tmp_path, destination) as ops:
        ops.add("1")
        await until(lambda: destination.received)
    assert "ZeroDivisionError: oops" in caplog.text


@pytest.mark.parametrize(
    ("table", "texts"),
    [
        (NotifyTable(kind="script"), ["alarm", "other", "warning", "path", "tag"]),
        (NotifyTable(kind="script", severity=Severity.ALARM), ["alarm", "other", "tag"]),
        (
            NotifyTable(kind="script", severity=Severity.INFO),
            ["alarm", "other", "warning", "path", "tag", "info"],
        ),
        (NotifyTable(kind="script", hierarchies=("garoon",)), ["alarm", "warning", "path"]),
        (NotifyTable(kind="script", hierarchies=("other",)), ["other", "path", "tag"]),
        (NotifyTable(kind="script", notices=(Kind.PATH_DOWN,)), ["path"]),
    ],
)
@on_loop
async def test_destination_filters_by_severity_hierarchy_and_kind(
    tmp_path: Path, table: NotifyTable, texts: list[str]
) -> None:
    destination = ScriptedDestination()
    async with agent_run(tmp_path, destination, table) as ops:
        ops.add("alarm")
        ops.add("other", hierarchy="other")
        ops.add("warning", severity=Severity.WARNING)
        ops.add("path", severity=Severity.WARNING, kind=Kind.PATH_DOWN, hierarchy=None, tag=None)
        ops.add("tag", hierarchy=None, tag="db")
        ops.add("info", severity=Severity.INFO)
        await until(lambda: len(destination.received) == len(texts))
    assert destination.texts == texts


def test_retry_delay_grows_to_maximum_with_jitter() -> None:
    assert 0.5 <= retry_delay_s(1) <= 1.0
    assert 150 <= retry_delay_s(10_000) <= 300
    assert len({retry_delay_s(12) for _ in range(10)}) > 1


@on_loop
async def test_burst_of_alarms_ends_backoff_with_one_retry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "retry_delay_s", lambda _tries: 300.0)
    monkeypatch.setattr(module, "URGENT_RETRY_S", 0.01)
    destination = ScriptedDestination(fails=lambda _message: True)
    async with agent_run(tmp_path, destination) as ops:
        ops.add("1")
        await until(lambda: destination.attempts == 1)
        ops.add("2", "3")
        await until(lambda: destination.attempts == 2)
        ops.add("4", severity=Severity.WARNING)
        await asyncio.sleep(0.1)
        assert destination.attempts == 2
        destination.fails = lambda _message: False
        ops.add("5")
        await until(lambda: destination.texts == list("12345"))
