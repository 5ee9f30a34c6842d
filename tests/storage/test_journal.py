"""Tests that the journal is bounded, private and non-blocking, and that a replay reproduces the decisions."""

import os
import resource
import signal
import stat
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from io import BufferedWriter
from pathlib import Path

import pytest

from agent.core.effects import DurableState
from agent.core.events import Event, Tick
from agent.core.ids import Instant, Tag
from agent.core.messages import Recover
from agent.core.node import Node
from agent.runtime.platform import Platform
from agent.storage import journal as module
from agent.storage.journal import MAX_FILES, Journal
from agent.storage.replay import NOT_COMPARABLE, ReplayError, replay
from tests.storage.journal_samples import AT, CLUSTER, A
from tests.support.in_process_agent import NAME, make_agent, notices_of_kind, running
from tests.support.loopback import loopback
from tests.support.messages import english
from tests.support.waiting import on_loop, until, wait_until

DIVERGENCE_MARKER = "!! the replayed decision differs from the decision that the agent recorded"


class Writer:
    """A core that is fed `Tick` events, and the journal that records them."""

    def __init__(self, journal: Journal) -> None:
        self.journal, self.at = journal, AT
        self.node = Node.starting(A, CLUSTER, DurableState(), AT, same_boot=True)

    def tick(self, times: int = 1) -> None:
        for _ in range(times):
            self.at = Instant(self.at + 100)
            event: Event = Tick(self.at)
            self.journal.before_step(self.node.state)
            self.journal.after_step(event, self.node.step(event))

    def tick_until(self, condition: Callable[[], object]) -> None:
        """Feed ticks until `condition` is true."""

        def come_true() -> bool:
            self.tick()
            return bool(condition())

        wait_until(come_true)


def close(journal: Journal) -> None:
    """Close the journal and wait until all is written. `Journal.close` itself waits only for a second."""
    journal.close()
    wait_until(journal._writer.done)


def journals(directory: Path) -> list[Path]:
    """Return the journal files in `directory`, newest first."""
    return sorted(directory.glob("journal-*.jsonl"))


def ticks_in(path: Path) -> int:
    return len(path.read_bytes().splitlines()) - 1


@contextmanager
def files_no_larger_than(limit: int) -> Iterator[None]:
    """Simulate a full disk by limiting the size of files to `limit` bytes."""
    _, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (limit, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, hard))


@pytest.fixture(autouse=True)
def _write_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "FLUSH_INTERVAL_S", 0.01)


def test_files_are_private_bounded_and_each_replays_alone(tmp_path: Path) -> None:
    writer = Writer(Journal(tmp_path / "journal", "0.1.0", file_bytes=3_000))
    for round_ in range(3 * MAX_FILES):
        writer.tick(60)
        wait_until(lambda: not writer.journal._lines)
        assert len(list((tmp_path / "journal").iterdir())) <= min(MAX_FILES, 60 * (round_ + 1))
    close(writer.journal)
    files = journals(tmp_path / "journal")
    assert len(files) == MAX_FILES
    assert [each.name for each in (tmp_path / "journal").iterdir() if each not in files] == []
    assert {stat.S_IMODE(path.stat().st_mode) for path in files} == {0o600}
    assert stat.S_IMODE((tmp_path / "journal").stat().st_mode) == 0o700
    began = []
    for path in files:
        assert path.stat().st_size < 3_000 + 8_000, "a header, and one line too many"
        lines = list(replay(path))
        assert lines[0].startswith("Journal of node db-01, agent version 0.1.0, starting ")
        assert not [line for line in lines if DIVERGENCE_MARKER in line or line == NOT_COMPARABLE]
        began.append(int(lines[0].split()[8]))
    assert began == sorted(began, reverse=True)


def test_journal_is_flushed_during_continuous_events(tmp_path: Path) -> None:
    """Otherwise the last events of a killed agent would be lost."""
    writer = Writer(Journal(tmp_path, "0.1.0"))
    writer.tick_until(lambda: journals(tmp_path) and ticks_in(journals(tmp_path)[0]) > 5)
    close(writer.journal)
    assert ticks_in(journals(tmp_path)[0]) == (writer.at - AT) // 100


def test_replay_reports_truncated_last_line(tmp_path: Path) -> None:
    writer = Writer(Journal(tmp_path, "0.1.0"))
    writer.tick(20)
    close(writer.journal)
    (path,) = journals(tmp_path)
    whole = path.read_bytes()
    begin_of_last = whole.rindex(b"\n", 0, -1) + 1
    for end in range(begin_of_last + 1, len(whole)):
        path.write_bytes(whole[:end])
        assert list(replay(path))[-1] == "(Line 21 is truncated because the agent exited while writing it.)"


@pytest.mark.parametrize(
    ("number", "damage", "why"),
    [
        (1, b"", "line 1: the file is damaged or is not an agent journal"),
        (1, b"{}", "line 1: "),
        (1, b"\x00" * 50, "line 1: "),
        (7, b'{"event":', "line 7: "),
        (7, b"\x00" * 50, "line 7: "),
        (7, b'{"event":{"kind":"Tick","at":3}}', "line 7: .*Tick is not valid in the replayed state"),
        (
            7,
            b'{"event":{"kind":"HeartbeatHeard","at":9999999999999,"peer":"x","path":"y","incarnation":1,"answers":1}}',
            "line 7: .*HeartbeatHeard is not valid in the replayed state: KeyError",
        ),
        (7, b'{"event":{"kind":"Reply","request":"1","accepted":true,"text":""}}', "line 7: "),
    ],
)
def test_replay_reports_corruption_with_file_and_line(
    tmp_path: Path, number: int, damage: bytes, why: str
) -> None:
    writer = Writer(Journal(tmp_path, "0.1.0"))
    writer.tick(20)
    close(writer.journal)
    (path,) = journals(tmp_path)
    lines = path.read_bytes().splitlines()
    lines[number - 1] = damage
    path.write_bytes(b"\n".join(lines) + b"\n")
    with pytest.raises(ReplayError, match=f"^{path}: {why}"):
        list(replay(path))


@pytest.mark.parametrize(
    ("number", "line"),
    [
        (1, b'{"kagemusha":"99.0","state":{}}'),
        (7, b'{"event":{"kind":"DiskNearlyFull","at":3},"decided":0}'),
    ],
)
def test_unreadable_journal_of_newer_version_names_that_version(
    tmp_path: Path, number: int, line: bytes
) -> None:
    writer = Writer(Journal(tmp_path, "99.0"))
    writer.tick(20)
    close(writer.journal)
    (path,) = journals(tmp_path)
    lines = path.read_bytes().splitlines()
    lines[number - 1] = line
    path.write_bytes(b"\n".join(lines) + b"\n")
    why = f"line {number}: .*written by version 99.0, and this is .*; try replaying it with 99.0"
    with pytest.raises(ReplayError, match=why):
        list(replay(path))


def test_replay_rejects_missing_file_and_directory(tmp_path: Path) -> None:
    for path, why in ((tmp_path / "none", "No such file"), (tmp_path, "Is a directory")):
        with pytest.raises(ReplayError, match=f"^{path}: {why}"):
            list(replay(path))


def test_replay_marks_diverging_decision(tmp_path: Path) -> None:
    writer = Writer(Journal(tmp_path, "0.1.0"))
    writer.tick(5)
    close(writer.journal)
    (path,) = journals(tmp_path)
    path.write_bytes(path.read_bytes().replace(b'"decided":0', b'"decided":17'))
    assert [line for line in replay(path) if DIVERGENCE_MARKER in line]


def test_journal_resumes_in_new_file_after_full_disk(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    writer = Writer(Journal(tmp_path, "0.1.0", retry_s=0.02))
    writer.tick(10)
    wait_until(lambda: journals(tmp_path) and ticks_in(journals(tmp_path)[0]) == 10)
    with files_no_larger_than(1_000):
        writer.tick_until(lambda: "Cannot write the event journal" in caplog.text)
        tried = writer.journal._new_file_at
        # Wait for several failed retries.
        writer.tick_until(lambda: writer.journal._new_file_at > tried + 0.1)
        assert len(journals(tmp_path)) == 1, "what can't be written pushes nothing out"
    assert caplog.text.count("Cannot write the event journal") == 1
    writer.tick_until(lambda: len(journals(tmp_path)) == 2)
    writer.tick(10)
    close(writer.journal)
    assert "The event journal has resumed after dropping " in caplog.text
    for path in journals(tmp_path):
        assert not [line for line in replay(path) if DIVERGENCE_MARKER in line]


def test_journal_retries_when_directory_cannot_be_created(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "file").write_text("")
    writer = Writer(Journal(tmp_path / "file" / "journal", "0.1.0", retry_s=0.02))
    writer.tick_until(lambda: "Cannot write the event journal" in caplog.text)
    (tmp_path / "file").unlink()
    writer.tick_until(lambda: journals(tmp_path / "file" / "journal"))
    close(writer.journal)


def test_hung_disk_bounds_queue_and_leaves_no_gap_within_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_MAX_QUEUED_LINES", 50)
    back, begin = threading.Event(), Journal._start_file

    def hang(journal: Journal, header: bytes) -> BufferedWriter:
        back.wait(30)
        return begin(journal, header)

    monkeypatch.setattr(Journal, "_start_file", hang)
    writer = Writer(Journal(tmp_path, "0.1.0"))
    writer.tick(500)
    assert len(writer.journal._lines) <= 50
    back.set()
    writer.tick_until(lambda: len(journals(tmp_path)) >= 2)
    writer.tick(10)
    close(writer.journal)
    for path in journals(tmp_path):
        assert not [line for line in replay(path) if DIVERGENCE_MARKER in line]


@on_loop
async def test_journal_of_real_agent_replays_to_same_decisions(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path, platform=Platform(open_journal=partial(Journal, file_bytes=8_000)))
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        for _ in range(100):
            await agent.command(Recover(hierarchy=NAME, tag=Tag("db")))
    await until(agent._journal._writer.done)
    files = journals(tmp_path / "state" / "journal")
    assert 2 <= len(files) <= MAX_FILES
    walked = [list(replay(path)) for path in files]
    assert not [line for lines in walked for line in lines if DIVERGENCE_MARKER in line]
    assert any("CommandGiven" in line for lines in walked for line in lines)


@pytest.mark.slow
def test_journal_of_killed_agent_replays_without_divergence(tmp_path: Path) -> None:
    with loopback(tmp_path) as cluster:
        a, b = cluster.start_both()
        journal = a.state / "journal" / "journal-0.jsonl"
        in_service = "info: in-service app"
        wait_until(lambda: journal.exists() and in_service in "".join(replay(journal)))
        a.kill()
        wait_until(lambda: b.reports_states("b", "ISP", "ISP"))
        b_journal = b.state / "journal" / "journal-0.jsonl"
        # The journal is flushed within a second.
        wait_until(lambda: in_service in "".join(replay(b_journal)))
        assert english("taking", why=english("reason-owner-lost")) in "".join(replay(b_journal))
        os.kill(b.process.pid, signal.SIGKILL)
        b.process.wait()
        for path in (journal, b_journal):
            lines = list(replay(path))
            assert not [line for line in lines if DIVERGENCE_MARKER in line]
            assert [line for line in lines if in_service in line]
