"""Tests of the work that overlaps a spawn, whose child is still a copy of the agent."""

import os
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import psutil
import pytest

from agent.process.app_cgroup import AppCgroupMover
from agent.system.processes import active_spawns
from agent.system.processes.posix_spawn import posix_spawn
from recovery_kits.mirror.md.raw_disk import open_disk
from tests.support.stalled_program import StalledProgram
from tests.support.waiting import wait_until


@pytest.fixture
def finish_spawn(tmp_path):
    """Start a spawn that stalls, and provide a function that completes it and returns the child's PID."""
    with ThreadPoolExecutor(1) as thread, StalledProgram(tmp_path) as program:
        spawning = thread.submit(posix_spawn, program.path, [program.path, "/bin/true"], {}, ())
        wait_until(program.is_awaited)

        def finish():
            if not spawning.done():
                program.release()
            return spawning.result()

        yield finish
        os.waitpid(finish(), 0)


def test_sweep_leaves_child_that_may_become_guardian(finish_spawn, tmp_path):
    children = [str(child.pid) for child in psutil.Process().children()]
    (tmp_path / "cgroup.procs").write_text("\n".join(children))
    moved = tmp_path / "apps" / "cgroup.procs"
    moved.parent.mkdir()
    moved.touch()
    AppCgroupMover(tmp_path, moved.parent).sweep()
    assert str(finish_spawn()) in set(children) - set(moved.read_text().split())


@pytest.mark.parametrize(("flags", "waits"), [(os.O_EXCL, True), (os.O_RDONLY, False)])
def test_only_exclusive_use_of_disk_waits_for_spawn(finish_spawn, monkeypatch, flags, waits):
    awaited = []
    monkeypatch.setattr(os, "O_DIRECT", 0)
    clock = SimpleNamespace(monotonic=lambda: len(awaited), sleep=lambda _: awaited.append(finish_spawn()))
    monkeypatch.setattr(active_spawns, "time", clock)
    with open_disk(os.devnull, flags):
        assert not awaited
    assert bool(awaited) == waits
