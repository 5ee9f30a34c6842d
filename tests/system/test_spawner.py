"""Tests that a spawn which waits for its program delays neither the event loop nor self-fencing."""

import asyncio
import gc
import os
import signal
import subprocess
import threading

import pytest

from agent.config.model import SelfFence
from agent.core.enums import Action, Outcome
from agent.fencing.self_fence import fence_self
from agent.process import launcher
from agent.process.runner import Runner
from agent.system.processes import command, spawner
from agent.system.processes.child import Child
from agent.system.processes.posix_spawn import posix_spawn
from agent.system.processes.spawner import Lane, spawn
from tests.support.fake_kit import action_harness, returning
from tests.support.stalled_program import StalledProgram
from tests.support.waiting import on_loop, until, wait_until


@pytest.fixture
def stalled(tmp_path, monkeypatch):
    with StalledProgram(tmp_path) as program:
        monkeypatch.setattr(launcher, "_LAUNCHER", (program.path,))
        yield program


@on_loop
async def test_loop_runs_while_launcher_waits_for_disk(stalled, tmp_path):
    running = asyncio.create_task(Runner(tmp_path / "output")("echo", "ran"))
    await until(stalled.is_awaited)
    assert not running.done()
    stalled.release()
    assert await running == "ran\n"


@on_loop
async def test_loop_runs_while_subprocess_waits_for_disk_in_worker_thread(stalled):
    running = asyncio.create_task(asyncio.to_thread(subprocess.check_call, [stalled.path, "true"]))
    await until(stalled.is_awaited)
    stalled.release()
    await running


@on_loop
async def test_cancelled_spawns_never_run(stalled, tmp_path):
    """The first spawn waits for its program, and the second one is queued."""
    if not os.access(f"/proc/self/task/{os.getpid()}/children", os.R_OK):
        pytest.skip("this kernel does not list the children of a thread")
    run = Runner(tmp_path / "output")
    starts = [asyncio.create_task(run("touch", f"{tmp_path}/late")) for _ in range(2)]
    await until(stalled.is_awaited)
    for start in starts:
        start.cancel()
    await asyncio.wait(starts)
    await asyncio.wait_for(spawner.wait_for_cancelled_spawns(), 20)
    stalled.release()
    await run("true")
    assert not (tmp_path / "late").exists()


@on_loop
async def test_self_fence_command_overtakes_stalled_spawns(stalled, tmp_path):
    blocked = [
        asyncio.create_task(
            spawn(lane, lambda execute: execute([stalled.path, "true"], {}, ()), Child.discard)
        )
        for lane in set(Lane) - {Lane.SELF_FENCE}
        for _ in range(lane.value[1])
    ]
    await until(stalled.is_awaited)
    assert (await command.run(("true",), "", 0.01)).code is None, "the timeout includes the spawn"
    setup = SelfFence(command=("touch", f"{tmp_path}/fenced"))
    fencing = asyncio.create_task(
        fence_self("test", setup, sysrq=tmp_path / "sysrq", kernel_log=tmp_path / "kmsg")
    )
    await until((tmp_path / "fenced").exists)
    fencing.cancel()
    await asyncio.wait([fencing])
    stalled.release()
    for child in await asyncio.gather(*blocked):
        await child.exited
        child.reap()


def test_spawning_thread_lasts_exactly_as_long_as_its_event_loop():
    """`--pdeathsig` would kill a child if the thread that spawned it ended earlier."""
    threads = []

    def launch(execute):
        threads.append(threading.current_thread())
        return execute(["true"], {}, ())

    async def spawn_twice():
        for _ in range(2):
            child = await spawn(Lane.LABELLED, launch, Child.discard)
            await child.exited
            child.reap()
            gc.collect()

    asyncio.run(spawn_twice())
    assert threads[0] is threads[1] is not threading.current_thread()
    wait_until(lambda: gc.collect() >= 0 and not threads[0].is_alive())


@on_loop
async def test_child_has_own_session_root_directory_and_default_sigpipe():
    script = "pwd; cut -d' ' -f1,6 /proc/$$/stat; grep SigIgn /proc/$$/status"
    directory, pid, session, _, ignored = (await command.run(("sh", "-c", script), "", 60)).output.split()
    assert (directory, session) == ("/", pid)
    assert not int(ignored, 16) & 1 << (signal.SIGPIPE - 1)


@pytest.mark.parametrize(("word", "env"), [("a\0b", {}), ("", {"A": "\0"}), ("", {"A=B": "C"})])
def test_spawn_rejects_text_that_c_would_misread(word, env):
    with pytest.raises(ValueError, match=r"null byte|variable name"):
        posix_spawn("/bin/true", ["true", word], env, ())


@on_loop
async def test_stop_waits_for_cancelled_spawn_that_cannot_be_killed(stalled, tmp_path, monkeypatch):
    monkeypatch.setattr(spawner, "CANCEL_TIMEOUT_S", 0)
    start = asyncio.create_task(Runner(tmp_path / "output")("sleep", "600"))
    await until(stalled.is_awaited)
    start.cancel()
    await asyncio.wait([start])
    async with action_harness(returning(None)) as harness:
        harness.start(Action.REMOVE, timeout_ms=50)
        assert (await harness.wait_result())[0] is Outcome.TIMED_OUT
        assert not harness.kit.called
        stalled.release()
        harness.start(Action.REMOVE)
        assert await harness.wait_result() == (Outcome.OK, "")
