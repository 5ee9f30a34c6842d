"""Tests that `Runner` terminates cancelled commands, leaves daemons running, and never blocks the agent."""

import asyncio
import os
import resource
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from agent.process.runner import ABANDONED, MAX_CONCURRENT_COMMANDS, Runner, _find_process_tree
from agent.system.processes import procfs
from recovery_kits.contract import CommandFailed
from tests.support.commands import is_process_running, pids_in, script
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Return the directory for the runner's output files."""
    return tmp_path / "output"


@pytest.fixture
def run(folder: Path) -> Runner:
    """Return a runner that sends SIGKILL 200 ms after SIGTERM."""
    return Runner(folder, grace_ms=200)


async def cancel_after(run: Runner, ready: Callable[[], bool], *argv: str) -> None:
    """Start a command, cancel it when `ready`, and wait until the runner has finished with it."""
    task = asyncio.create_task(run(*argv))
    await until(ready)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


def test_failure_includes_exit_code_and_last_4_kib_of_output(run: Runner) -> None:
    with pytest.raises(CommandFailed) as caught:
        asyncio.run(run("sh", "-c", "yes 12345678 | head -n 5000; echo the end >&2; exit 3"))
    assert caught.value.code == 3
    assert caught.value.output.endswith("12345678\nthe end")
    assert len(caught.value.output) <= 4096


def test_missing_program_is_distinguished_from_failing_program(run: Runner) -> None:
    with pytest.raises(FileNotFoundError, match="/no/such/program"):
        asyncio.run(run("/no/such/program"))
    with pytest.raises(CommandFailed, match=r"exited with code 126: /etc/passwd: Permission denied"):
        asyncio.run(run("/etc/passwd"))
    with pytest.raises(CommandFailed, match="exited with code 127"):
        asyncio.run(run("sh", "-c", "no-such-command"))


def test_the_environment_is_minimal(run: Runner, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "not for children")
    printed = asyncio.run(run("env", env={"KAGE_TAG": "app"}))
    names = {line.partition("=")[0] for line in printed.splitlines()}
    assert names == {"PATH", "LANG", "HOME", "KAGE_TAG"}


def test_command_has_empty_stdin_and_own_session(run: Runner) -> None:
    printed = asyncio.run(run("sh", "-c", "cat; echo $$; cut -d ' ' -f 5,6 /proc/$$/stat"))
    pid, group, session = printed.split()
    assert pid == group == session


def test_cancellation_kills_command_and_all_descendants(run: Runner, tmp_path: Path) -> None:
    note = tmp_path / "pids"
    stubborn = "trap '' TERM; while :; do sleep 0.1; done"
    start = script(
        tmp_path,
        f"""trap '' TERM
        sh -c "{stubborn}" & echo $! >> {note}
        setsid sh -c "echo \\$\\$ >> {note}; {stubborn}" &
        echo $$ >> {note}
        while :; do sleep 0.1; done""",
    )
    asyncio.run(cancel_after(run, lambda: bool(pids_in(note, 3)), start))
    assert [pid for pid in pids_in(note, 3) if is_process_running(pid)] == []


def test_a_command_may_clean_up_after_sigterm(folder: Path, tmp_path: Path) -> None:
    run = Runner(folder, grace_ms=20_000)  # The long grace period matters only on a busy host.
    note, cleaned = tmp_path / "pids", tmp_path / "cleaned"
    start = script(
        tmp_path, f"trap 'touch {cleaned}; exit' TERM\necho $$ > {note}\nwhile :; do sleep 0.01; done"
    )
    asyncio.run(cancel_after(run, lambda: bool(pids_in(note, 1)), start))
    assert cleaned.exists()


def test_repeated_cancellation_still_kills_command(folder: Path, tmp_path: Path) -> None:
    run = Runner(folder, grace_ms=400)
    note = tmp_path / "pids"
    start = script(tmp_path, f"trap '' TERM\necho $$ > {note}\nwhile :; do sleep 0.1; done")

    async def body() -> None:
        task = asyncio.create_task(run(start))
        await until(lambda: bool(pids_in(note, 1)))
        for _ in range(3):
            task.cancel()
            await asyncio.sleep(0.02)
        with pytest.raises(asyncio.CancelledError):
            await task
        assert not is_process_running(pids_in(note, 1)[0])

    asyncio.run(body())


def test_detached_daemon_survives_cancellation_of_command(run: Runner, tmp_path: Path) -> None:
    note, left = tmp_path / "pid", tmp_path / "left"  # The daemon is a descendant until setsid has exited.
    start = script(tmp_path, f"setsid -f sh -c 'echo $$ > {note}; exec sleep 600'\n: > {left}\nsleep 600")
    asyncio.run(cancel_after(run, lambda: left.exists() and bool(pids_in(note, 1)), start))
    (pid,) = pids_in(note, 1)
    try:
        assert is_process_running(pid)
    finally:
        psutil.Process(pid).kill()


def test_unkillable_command_is_abandoned_and_not_started_again(
    folder: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Signal delivery is disabled to simulate a process in uninterruptible sleep."""

    run = Runner(folder, grace_ms=200, abandon_ms=500)

    def deaf(*_: object) -> None:
        return None

    async def body() -> None:
        ABANDONED.set(abandoned := [])
        with monkeypatch.context() as patch:
            patch.setattr("agent.process.runner._signal", deaf)
            task = asyncio.create_task(run("sleep", "600"))
            await until(lambda: any(child.name() == "sleep" for child in psutil.Process().children()))
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        (stuck,) = (child for child in psutil.Process().children() if child.name() == "sleep")
        assert f"sleep: cannot kill process {stuck.pid}; abandoning it" in caplog.text
        with pytest.raises(CommandFailed, match=rf"an earlier run .*\(pid {stuck.pid}\) is still hung"):
            await run("sleep", "600")
        assert [is_alive() for is_alive in abandoned] == [True]
        stuck.send_signal(signal.SIGKILL)
        await until(lambda: not stuck.is_running())  # The process must also be reaped.
        await cancel_after(run, lambda: True, "sleep", "600")

    asyncio.run(body())


def test_running_command_does_not_block_event_loop(run: Runner, tmp_path: Path) -> None:
    async def body() -> None:
        command = asyncio.create_task(run("sh", "-c", f"until test -e {tmp_path}/end; do sleep 0.01; done"))
        for _ in range(5):
            await asyncio.sleep(0.01)
            assert not command.done()
        (tmp_path / "end").touch()
        await command

    asyncio.run(body())


def test_excess_commands_queue_instead_of_exhausting_descriptors(run: Runner, tmp_path: Path) -> None:
    begun, count = tmp_path / "begun", 400  # At three descriptors each, these commands would need 1,200.
    os.mkfifo(tmp_path / "gate")
    command = ("/bin/sh", "-c", f"exec <{tmp_path}/gate; echo $$ >>{begun}; read _")

    async def body() -> None:
        with (tmp_path / "gate").open("r+b", buffering=0) as gate:
            commands = asyncio.gather(*(run(*command) for _ in range(count)))
            await until(lambda: commands.done() or len(pids_in(begun, MAX_CONCURRENT_COMMANDS)) > 0)
            gate.write(b"\n" * count)
            await commands

    usual, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1_024, most))
    try:
        asyncio.run(body())
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (usual, most))


def test_process_group_of_any_size_is_found_with_one_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    command = "for i in 1 2 3 4 5 6 7 8; do sleep 600 & done; setsid sh -c 'echo; exec sleep 600' & wait"
    with subprocess.Popen(["sh", "-c", command], stdout=subprocess.PIPE, process_group=0) as leader:
        assert leader.stdout is not None
        leader.stdout.readline()
        family = {psutil.Process(leader.pid), *psutil.Process(leader.pid).children()}
        try:
            monkeypatch.setattr(procfs, "read_trees", scan := Mock(wraps=procfs.read_trees))
            assert (_find_process_tree(leader.pid), len(family), scan.call_count) == (family, 10, 1)
        finally:
            for process in family:
                process.kill()
