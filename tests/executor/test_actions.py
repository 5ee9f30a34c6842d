"""Tests that every `StartAction` produces exactly one `ActionFinished`, however the kit behaves."""

import asyncio
import errno
import gc
import sys
import threading
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from agent.core.effects import StartAction
from agent.core.enums import Action, Outcome
from agent.core.ids import ActionId, HierarchyId, Instant, Tag
from agent.executor import actions as module
from agent.executor.actions import ActionRunner
from agent.executor.fault_injection import FaultInjector
from agent.process.runner import Runner
from agent.system.processes.spawner import Lane, count_pending_spawns, spawn
from recovery_kits.contract import Check, KitError, Unanswered
from tests.support.fake_kit import (
    TAG,
    ActionHarness,
    Behaviour,
    FakeKit,
    action_harness,
    forever,
    raising,
    returning,
)
from tests.support.waiting import on_loop, until, wait_until


@pytest.mark.parametrize(
    ("action", "method"),
    [
        (Action.CHECK, "quick_check"),
        (Action.RESTORE, "restore"),
        (Action.REMOVE, "remove"),
        (Action.FORCE_REMOVE, "force_remove"),
        (Action.RECOVER, "recover"),
    ],
)
@on_loop
async def test_each_action_calls_its_method_once(action: Action, method: str) -> None:
    async with action_harness(returning(Check.ok())) as each:
        each.start(action)
        assert await each.wait_result() == (Outcome.OK, "")
        assert each.kit.called == [method]


def out_of_memory_error() -> KitError:
    """Return a `KitError` whose cause is ENOMEM."""
    error = KitError("t", "recover", "no process")
    error.__cause__ = OSError(errno.ENOMEM, "Cannot allocate memory")
    return error


EXHAUSTED_PREFIX = "the host has run out of a system resource: "
DEFECT_PREFIX = "the kit has a defect: "
NOT_TEXT: Any = ValueError("no text")


@on_loop
async def test_timeout_detail_includes_last_command_output(tmp_path: Path) -> None:
    run = Runner(tmp_path / "output", grace_ms=100)

    async def wait(_kit: FakeKit) -> None:
        said = tmp_path / "said"
        # Block the loop so that the timeout cannot fire before the command has printed.
        asyncio.get_running_loop().call_soon(wait_until, said.exists)
        await run("sh", "-c", f"echo starting; echo >&2 'no such file: it.conf'; : >{said}; sleep 60")

    async with action_harness(wait) as each:
        each.start(timeout_ms=100)
        _, detail = await each.wait_result()
        assert detail == (
            "did not finish within 0.1 s and was cancelled: "
            "last output of sh: starting; no such file: it.conf"
        )


@on_loop
async def test_progress_restarts_action_timeout() -> None:
    async def recover(_kit: FakeKit) -> None:
        for second in range(30):
            each.actions.record_progress(TAG, f"recovering, {second}")
            assert each.actions.progress_of(TAG) == f"recovering, {second}"
            await asyncio.sleep(0.05)

    async with action_harness(recover) as each:
        each.start(timeout_ms=1_000, max_timeout_ms=60_000)
        assert await each.wait_result() == (Outcome.OK, "")
        assert each.actions.progress_of(TAG) == ""


@pytest.mark.parametrize("most_ms", [0, 100])
@on_loop
async def test_progress_cannot_extend_timeout_beyond_maximum(most_ms: int) -> None:
    async def never_ready(_kit: FakeKit) -> None:
        while True:
            each.actions.record_progress(TAG, "recovering")
            await asyncio.sleep(0.01)

    async with action_harness(never_ready) as each:
        each.start(timeout_ms=50, max_timeout_ms=most_ms)
        outcome, detail = await each.wait_result()
        assert outcome is Outcome.TIMED_OUT
        assert detail.endswith("last reported progress: recovering")


@pytest.mark.parametrize(
    ("action", "behave", "outcome", "detail"),
    [
        (Action.CHECK, returning(Check.failed("gone")), Outcome.FAILED, "gone"),
        (Action.CHECK, returning(Check.unknown("IMDS is silent")), Outcome.UNKNOWN, "IMDS is silent"),
        (Action.RESTORE, raising(KitError("t", "restore", "no eth9")), Outcome.FAILED, "no eth9"),
        (Action.RESTORE, raising(Unanswered("t", "restore", "throttled")), Outcome.UNKNOWN, "throttled"),
        (
            Action.CHECK,
            raising(OSError(errno.EMFILE, "Too many open files")),
            Outcome.UNKNOWN,
            EXHAUSTED_PREFIX,
        ),
        (Action.CHECK, raising(RuntimeError("can't start new thread")), Outcome.UNKNOWN, EXHAUSTED_PREFIX),
        (Action.CHECK, raising(MemoryError()), Outcome.UNKNOWN, EXHAUSTED_PREFIX),
        (
            Action.RECOVER,
            raising(out_of_memory_error()),
            Outcome.UNKNOWN,
            f"{EXHAUSTED_PREFIX}no process",
        ),
        # An unknown outcome of a remove would trigger no escalation.
        (Action.REMOVE, raising(out_of_memory_error()), Outcome.FAILED, "no process"),
        (Action.CHECK, raising(Unanswered("t", "quick-check", "no answer")), Outcome.UNKNOWN, "no answer"),
        (
            Action.REMOVE,
            raising(asyncio.CancelledError()),
            Outcome.FAILED,
            "the action failed because it was cancelled inside the recovery kit, not by the agent",
        ),
        # The remaining cases are defects in the kit.
        (
            Action.REMOVE,
            raising(ZeroDivisionError("oops")),
            Outcome.FAILED,
            f"{DEFECT_PREFIX}ZeroDivisionError: oops",
        ),
        (
            Action.REMOVE,
            raising(SystemExit(3)),
            Outcome.FAILED,
            f"{DEFECT_PREFIX}RuntimeError: the kit called sys.exit(3)",
        ),
        (
            Action.CHECK,
            returning(None),
            Outcome.FAILED,
            f"{DEFECT_PREFIX}TypeError: quick_check returned None",
        ),
        (Action.CHECK, returning(Check.failed(NOT_TEXT)), Outcome.FAILED, "no text"),
        (Action.REMOVE, raising(KitError("t", "remove", NOT_TEXT)), Outcome.FAILED, "no text"),
    ],
)
@on_loop
async def test_kit_result_or_exception_maps_to_outcome(
    action: Action, behave: Behaviour, outcome: Outcome, detail: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with action_harness(behave) as each:
        each.start(action)
        ended, told = await each.wait_result()
        assert ended is outcome
        assert told.startswith(detail)
    broke = [record for record in caplog.records if record.exc_info]
    assert bool(broke) == told.startswith(DEFECT_PREFIX), "a defect is logged with its traceback"


@on_loop
async def test_long_detail_is_cut_at_its_end() -> None:
    async with action_harness(
        raising(KitError("t", "restore", "it failed: " + "x" * 100_000 + "the end"))
    ) as each:
        each.start()
        _, detail = await each.wait_result()
        assert len(detail) == module.MAX_DETAIL_CHARS
        assert detail.startswith("it failed: ")
        assert detail.endswith("x…")


@on_loop
async def test_detail_with_a_path_that_is_not_utf8_can_be_encoded() -> None:
    async with action_harness(raising(KitError("t", "restore", "/mnt/\udcff is busy"))) as harness:
        harness.start()
        assert await harness.wait_result() == (Outcome.FAILED, "/mnt/? is busy")


@on_loop
async def test_action_is_cancelled_on_timeout() -> None:
    async with action_harness(forever) as each:
        each.start(timeout_ms=20)
        assert await each.wait_result() == (
            Outcome.TIMED_OUT,
            "did not finish within 0.02 s and was cancelled",
        )
        assert each.kit.cancelled == 1


async def _ignore_cancellation(kit: FakeKit) -> None:
    while kit.cancelled < 100:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            kit.cancelled += 1
            if kit.called[-1:] == ["let go"]:
                raise


@pytest.mark.parametrize("early", [False, True])
@on_loop
async def test_kit_ignoring_cancellation_is_abandoned_as_timed_out(
    early: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "CANCEL_TIMEOUT_S", 0.05)
    async with action_harness(_ignore_cancellation) as each:
        action = each.start(timeout_ms=20 if not early else 60_000)
        await until(lambda: each.kit.called)
        if early:
            each.actions.cancel(action)
        outcome, detail = await each.wait_result()
        assert outcome is Outcome.TIMED_OUT
        assert detail.startswith("the action did not exit when cancelled")
        each.kit.called.append("let go")
        (left,) = [task for task in asyncio.all_tasks() if task.get_name() == f"kit of {TAG}"]
        left.cancel()
        await asyncio.wait([left])


@on_loop
async def test_repeated_cancel_reports_single_cancelled_outcome() -> None:
    async with action_harness(forever) as each:
        action = each.start()
        await until(lambda: each.kit.called)
        each.actions.cancel(action)
        each.actions.cancel(action)
        assert await each.wait_result() == (Outcome.CANCELLED, "")


@on_loop
async def test_cancel_before_start_never_calls_kit() -> None:
    async with action_harness(forever) as each:
        each.actions.cancel(each.start())
        assert await each.wait_result() == (Outcome.CANCELLED, "")
        assert not each.kit.called


@on_loop
async def test_cancel_of_finished_or_unknown_action_is_ignored() -> None:
    async with action_harness(returning(Check.ok())) as each:
        action = each.start()
        assert await each.wait_result() == (Outcome.OK, "")
        each.actions.cancel(action)
        each.actions.cancel(ActionId(99))


@on_loop
async def test_action_completing_during_cancellation_reports_success() -> None:
    async with action_harness(forever) as each:
        begun = asyncio.Event()

        async def finish_when_cancelled(_kit: FakeKit) -> None:
            begun.set()
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                return

        each.kit.behave = finish_when_cancelled
        action = each.start()
        await begun.wait()
        each.actions.cancel(action)
        assert await each.wait_result() == (Outcome.OK, "")


@on_loop
async def test_action_on_resource_without_kit_fails() -> None:
    async with action_harness(forever) as each:
        each.start(tag=Tag("elsewhere"))
        assert await each.wait_result() == (Outcome.FAILED, "the resource is not configured for this node")


@on_loop
async def test_running_action_keeps_its_kit_when_kits_are_replaced() -> None:
    async with action_harness(forever) as each:
        let_go = asyncio.Event()

        async def wait(_kit: FakeKit) -> None:
            await let_go.wait()

        each.kit.behave = wait
        each.start()
        await until(lambda: each.kit.called)
        other = FakeKit(raising(KitError("t", "restore", "the other kit")))
        each.actions.use({TAG: other})
        let_go.set()
        assert await each.wait_result() == (Outcome.OK, "")
        each.start()
        assert await each.wait_result() == (Outcome.FAILED, "the other kit")


@on_loop
async def test_abandon_cancels_all_action_tasks() -> None:
    async with asyncio.TaskGroup() as group:
        each = ActionHarness(group, FakeKit(forever))
        each.start()
        await until(lambda: each.kit.called)
        each.actions.abandon()
    await until(lambda: not [task for task in asyncio.all_tasks() if "vip" in task.get_name()])
    assert each.kit.cancelled == 1


@pytest.mark.slow
@on_loop
async def test_thousands_of_actions_leak_no_memory_or_tasks() -> None:
    async with action_harness(returning(Check.ok())) as each:

        async def some(count: int) -> None:
            for number in range(count):
                action = each.start(Action.CHECK)
                if number % 3 == 0:
                    each.actions.cancel(action)
                if number % 50 == 49:
                    await each.actions.wait_until_idle()
                    each.actions.cancel(action)
            assert len(each.finished) == count
            each.finished.clear()
            gc.collect()

        await some(500)
        before, tasks = sys.getallocatedblocks(), len(asyncio.all_tasks())
        await some(5_000)
        each.kit.called.clear()
        assert sys.getallocatedblocks() - before < 2_000
        assert len(asyncio.all_tasks()) == tasks


def test_simultaneous_actions_yield_to_loop_between_starts_and_results() -> None:
    turns, begun, ended = 0, list[int](), list[int]()

    async def count_turns() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    async def behave(_kit: FakeKit) -> None:
        begun.append(turns)
        if len(begun) == 50:
            all_begun.set()
        await release.wait()

    async def body() -> None:
        async with asyncio.TaskGroup() as group:
            counting = group.create_task(count_turns())
            actions = ActionRunner(group, lambda: Instant(0), lambda _: ended.append(turns))
            actions.use({TAG: FakeKit(behave)})
            for number in range(50):
                actions.start(StartAction(ActionId(number), HierarchyId("app"), TAG, Action.RESTORE, 20_000))
            await all_begun.wait()
            release.set()
            await actions.wait_until_idle()
            counting.cancel()

    release, all_begun = asyncio.Event(), asyncio.Event()
    asyncio.run(body())
    assert len(set(begun)) == 50
    assert len(set(ended)) == 50


@asynccontextmanager
async def stalled_spawns(count: int):
    """Start `count` actions whose spawns wait for the disk, and yield their kit."""
    disk_responds = threading.Event()

    def launch(_execute):
        disk_responds.wait(60)
        raise OSError(errno.EIO, "the disk has failed")

    async def behave(_kit: FakeKit) -> None:
        await spawn(Lane.LABELLED, launch, AsyncMock())

    kit = FakeKit(behave)
    async with asyncio.TaskGroup() as group:
        actions = ActionRunner(group, lambda: Instant(0), lambda _result: None)
        actions.use({TAG: kit})
        for number in range(count):
            actions.start(StartAction(ActionId(number), HierarchyId("app"), TAG, Action.RESTORE, 60_000))
        try:
            yield kit
        finally:
            disk_responds.set()
            actions.abandon()


@on_loop
async def test_actions_pause_during_a_backlog_of_spawns(monkeypatch) -> None:
    monkeypatch.setattr(module, "SPAWN_PAUSE_S", 60)
    monkeypatch.setattr(module, "SLOW_ITERATION_S", 60)
    async with stalled_spawns(50) as kit:
        for _ in range(1_000):
            await asyncio.sleep(0)
        assert module.SPAWN_BACKLOG <= len(kit.called) <= module.SPAWN_BACKLOG + 1


@on_loop
async def test_stalled_spawns_do_not_block_further_actions() -> None:
    async with stalled_spawns(20) as kit:
        await until(lambda: len(kit.called) == 20)
        assert count_pending_spawns() == 20
    await until(lambda: count_pending_spawns() == 0)


def test_injected_fault_is_cleared_by_remove_or_expiry() -> None:
    def order(action: Action) -> StartAction:
        return StartAction(ActionId(1), HierarchyId("h"), TAG, action, limit_ms=1_000)

    pretences = FaultInjector()
    for end in (Action.REMOVE, None):
        pretences.fail(TAG, Instant(1_000), "a drill")
        assert pretences.injected_failure(order(Action.CHECK), Instant(999)) == "a drill"
        assert pretences.injected_failure(order(Action.RECOVER), Instant(999)) == "a drill"
        at = Instant(999 if end else 1_000)
        assert end is None or pretences.injected_failure(order(end), at) == ""
        assert pretences.injected_failure(order(Action.CHECK), at) == ""
