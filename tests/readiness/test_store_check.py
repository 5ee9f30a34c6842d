"""Tests the periodic proof that a voter can store a vote."""

import asyncio
import errno
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest

from agent.i18n import in_english
from agent.readiness import store_check
from agent.readiness.store_check import StoreCheck
from agent.system.blocking import DiskRunner
from tests.support.services import make_conditions
from tests.support.virtual_cluster import cluster_toml, simulate
from tests.support.waiting import on_loop, until

READ_ONLY = OSError(errno.EROFS, "Read-only file system")


@pytest.fixture(autouse=True)
def write(monkeypatch: pytest.MonkeyPatch) -> Mock:
    monkeypatch.setattr(store_check, "RETRY_S", 0)
    monkeypatch.setattr(store_check, "INTERVAL_S", 0.01)
    monkeypatch.setattr(store_check, "replace_file", write := Mock())
    return write


@on_loop
async def test_failure_and_repair_each_emit_one_event_and_one_readiness_check(write: Mock) -> None:
    events, recheck = [], Mock()
    conditions = make_conditions(lambda kind, _severity, _text: events.append(kind.value))
    task = asyncio.create_task(StoreCheck("a", Path("/state"), conditions).run(recheck))
    write.side_effect = READ_ONLY
    await until(lambda: write.call_count > 6)
    assert "/state: Read-only file system" in in_english(conditions.active()[0].text)
    write.side_effect = None
    await until(lambda: recheck.call_count == 2)
    task.cancel()
    assert (events, conditions.active()) == (["store-failed", "store-mended"], [])


@on_loop
async def test_single_failed_write_is_tolerated(write: Mock) -> None:
    write.side_effect = [READ_ONLY, None]
    assert await StoreCheck("a", Path("/state"), make_conditions()).check() == []


@on_loop
async def test_hung_disk_is_reported_and_occupies_one_thread(
    write: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_check, "SAVE_TIMEOUT_S", 0.05)
    released = threading.Event()
    write.side_effect = lambda *_: released.wait(60)
    check = StoreCheck("a", Path("/state"), make_conditions())
    first, second = await check.check(), await check.check()
    await until(lambda: write.called)
    released.set()
    assert "did not respond within 0.05 s" in first[0].problem
    assert (len(second), write.call_count) == (1, 1)


@on_loop
async def test_write_that_completes_just_after_its_timeout_is_repeated(
    write: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    released, sleep, pauses = threading.Event(), asyncio.sleep, []
    write.side_effect = lambda *_: released.wait(60)
    monkeypatch.setattr(store_check, "SAVE_TIMEOUT_S", 0.05)
    check = StoreCheck("a", Path("/state"), make_conditions())

    async def pause(duration_s: float) -> None:
        pauses.append(duration_s)
        released.set()
        while check._disk.pending_count:
            await sleep(0.01)
        check._disk = DiskRunner(60)

    monkeypatch.setattr(store_check, "asyncio", Mock(sleep=pause))
    assert (await check.check(), pauses) == ([], [0.05])


@pytest.mark.slow
def test_standby_is_not_ready_while_witness_cannot_store_its_vote(write: Mock, monkeypatch) -> None:
    def fail_on(directory: Path, path: Path) -> None:
        if path.parent == directory:
            raise READ_ONLY

    async def scenario(cluster) -> None:
        await cluster.start(cluster_toml("abc", hierarchies={"app": "ab"}))
        await asyncio.sleep(5)
        assert (await cluster["a"].kage("ready")).code == 0
        witness = cluster["c"].agent
        write.side_effect = lambda path, _: fail_on(witness.state_dir, path)
        await witness.store_check.check()
        result = await cluster["a"].kage("ready")
        assert result.code == 1
        assert "c could not store a vote" in " ".join(result.stdout.split())
        assert "b can take over" not in (await cluster["a"].kage("status")).stdout

    monkeypatch.setattr(store_check, "INTERVAL_S", 30)
    simulate(scenario)
