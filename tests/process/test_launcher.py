"""A command is started directly or by setpriv; the same holds of it either way."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from agent.process.launcher import MOST_DIRECT, is_in_memory
from agent.process.runner import Runner
from recovery_kits.contract import CommandFailed
from tests.support.commands import lives, pids_in, script
from tests.support.waiting import until

DIRECTLY, BY_SETPRIV = "/bin/sh", "sh"  # nobody looks for a bare name on the event loop
EITHER_WAY = pytest.mark.parametrize("shell", [DIRECTLY, BY_SETPRIV])


def comes_into_memory(program: str) -> bool:
    """Once it was read. The kernel says no, too, while anybody mounts something."""
    return any(Path(program).read_bytes() and is_in_memory(program) for _ in range(100))


@pytest.fixture
def run(tmp_path: Path) -> Runner:
    """A runner on a machine that has its shell in memory."""
    if not comes_into_memory(DIRECTLY):
        pytest.skip("this kernel, or its root filesystem, doesn't tell what it has in memory")
    return Runner(tmp_path / "output")


@pytest.fixture
def on_root(run: Runner, tmp_path: Path) -> Path:
    """A folder of the root filesystem."""
    if tmp_path.stat().st_dev != Path("/").stat().st_dev:
        pytest.skip("temporary files have a filesystem of their own here")
    return tmp_path


def test_what_is_in_memory_needs_no_setpriv(run: Runner, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agent.process.launcher._LAUNCHER", ("/bin/echo", "launched"))
    said = [asyncio.run(run(DIRECTLY, "-c", "echo itself")) for _ in range(2 * MOST_DIRECT)]
    assert said.count("itself\n") > MOST_DIRECT, "each gives its place back"
    assert asyncio.run(run(BY_SETPRIV)) == "launched sh\n"


def test_a_script_that_a_disk_would_be_asked_for_is_not_in_memory(on_root: Path) -> None:
    path = script(on_root, "true")
    assert comes_into_memory(path)
    with Path(path).open() as file:
        os.fsync(file.fileno())
        for _ in range(100):  # to ask begins to read it, and a disk may answer at once
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            if not is_in_memory(path):
                return
    pytest.fail("it counts as in memory, though the kernel has dropped it")


def test_nothing_is_in_memory_that_is_reached_by_another_filesystem(on_root: Path) -> None:
    """That one may be a network's, which asks its server whatever it has in memory."""
    elsewhere = f"/proc/self/root{DIRECTLY}"
    (on_root / "link").symlink_to(elsewhere)
    (on_root / "script").write_text(f"#!{elsewhere}\n")
    assert not any(map(is_in_memory, (elsewhere, f"{on_root}/link", f"{on_root}/script")))


def test_what_cannot_be_executed_directly_ends_as_by_setpriv(run: Runner, on_root: Path) -> None:
    path = Path(script(on_root, "echo ran"))
    path.chmod(0o644)
    with pytest.raises(CommandFailed, match=r"exited with 126: .*Permission denied"):
        asyncio.run(run(str(path)))
    path.chmod(0o755)
    path.write_text("echo without a first line")
    assert asyncio.run(run(str(path))) == "without a first line\n"


@EITHER_WAY
def test_a_command_has_three_descriptors_and_leaves_its_agent_none(run: Runner, shell: str) -> None:
    async def body() -> None:
        before = psutil.Process().num_fds()
        assert (await run(shell, "-c", "ls /proc/$$/fd; true")).split() == ["0", "1", "2"]
        assert psutil.Process().num_fds() <= before

    asyncio.run(body())


@EITHER_WAY
@pytest.mark.usefixtures("run")
def test_a_command_ends_with_an_agent_that_was_killed_and_what_it_started_does_not(
    tmp_path: Path, shell: str
) -> None:
    note, logged = tmp_path / "pids", b"begun\n"
    command = f"sleep 600 & echo $$ $! > {note}; echo begun; wait"
    program = (
        "import asyncio, pathlib, sys; from agent.process.runner import Runner; "
        "asyncio.run(Runner(pathlib.Path(sys.argv[1]))(*sys.argv[2:], log=print))"
    )
    argv = [sys.executable, "-uc", program, str(tmp_path / "output"), shell, "-c", command]
    with subprocess.Popen(argv, stdout=subprocess.PIPE) as agent:
        assert agent.stdout is not None
        assert agent.stdout.readline() == logged
        agent.kill()
    itself, application = pids_in(note, 2)
    try:
        asyncio.run(until(lambda: not lives(itself)))
        assert lives(application)
    finally:
        psutil.Process(application).kill()


@EITHER_WAY
def test_a_command_has_not_its_agents_place_before_the_out_of_memory_killer(
    run: Runner, tmp_path: Path, shell: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = Path("/proc/self/oom_score_adj")
    before = own.read_text()
    monkeypatch.setattr(run._launcher, "_protected", True)
    monkeypatch.setattr(run._launcher, "_has_groups", True)
    own.write_text("100")  # only root may go below 0, and not everywhere
    try:
        # Its agent says so once it has started it.
        command = run(shell, "-c", "until grep -qx 0 /proc/$$/oom_score_adj; do :; done")
        asyncio.run(asyncio.wait_for(command, 20))
        application = run(shell, "-c", "cat /proc/self/oom_score_adj", group=tmp_path / "group")
        assert asyncio.run(application) == "0\n", "from its first moment on"
        monkeypatch.setattr(run._launcher, "_has_groups", False)
        with monkeypatch.context() as late:  # an agent that doesn't get the processor back in time
            late.setattr(Path, "write_bytes", lambda *_: 0)
            assert asyncio.run(run(shell, "-c", "cat /proc/self/oom_score_adj")) == "0\n", "without groups"
    finally:
        own.write_text(before)
