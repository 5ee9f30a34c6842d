"""Tests that the update hook of a rolling change runs at most once per node and that its result is
persisted.
"""

import asyncio
from pathlib import Path

import pytest

from agent.pools import hooks
from agent.pools.hooks import HookRunner
from agent.pools.messages import HookResult, UpdateHook
from recovery_kits.contract import CommandFailed
from tests.support.services import make_context

UPGRADE = UpdateHook(pool="shop", roll=7, program="/opt/upgrade 2.1")


class WorkerHost:
    """A worker host on which only the state directory survives from one agent run to the next."""

    def __init__(self, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.home, self.boot, self.programs, self.fails = home, "first", list[str](), False
        self.blocks = False  # Whether the hook outlives the agent.
        monkeypatch.setattr(hooks, "boot_id", lambda: self.boot)

    async def _run_program(self, *argv: str, **_: object) -> str:
        self.programs.append(" ".join(argv))
        if self.blocks:
            self._started.set()
            await asyncio.Event().wait()
        if self.fails:
            raise CommandFailed(argv, 1, "no space")
        return ""

    def run_agent(self, *update_hooks: UpdateHook) -> dict[str, HookResult]:
        """Run an agent until all given hooks have finished or one blocks, and return the hook results."""
        made = HookRunner(make_context("w1", state_dir=self.home), self._run_program)

        async def run_hooks() -> None:
            self._started = asyncio.Event()
            work = asyncio.gather(*(made.run(each) for each in update_hooks))
            await asyncio.wait(
                [work, asyncio.create_task(self._started.wait())], return_when="FIRST_COMPLETED"
            )

        asyncio.run(run_hooks())
        return made.results


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> WorkerHost:
    return WorkerHost(tmp_path, monkeypatch)


@pytest.mark.parametrize("fails", [False, True])
def test_hook_result_survives_agent_restart(machine: WorkerHost, fails: bool) -> None:
    machine.fails = fails
    ran = machine.run_agent(UPGRADE)
    assert ran == {
        "shop": HookResult(
            roll=7,
            trouble="/opt/upgrade exited with code 1" if fails else "",
            output="no space" if fails else "",
        )
    }
    assert machine.run_agent(UPGRADE) == ran
    assert machine.programs == ["/opt/upgrade 2.1"]


def test_hook_interrupted_by_agent_restart_counts_as_failed(machine: WorkerHost) -> None:
    machine.blocks = True
    assert machine.run_agent(UPGRADE) == {}
    assert "Check on that node whether the program finished" in machine.run_agent(UPGRADE)["shop"].trouble
    assert len(machine.programs) == 1


def test_hook_interrupted_by_reboot_counts_as_successful(machine: WorkerHost) -> None:
    machine.blocks = True
    machine.run_agent(UPGRADE)
    machine.boot = "second"
    assert machine.run_agent(UPGRADE) == {"shop": HookResult(roll=7, output="")}
    assert len(machine.programs) == 1


def test_hooks_of_two_pools_are_tracked_independently(machine: WorkerHost) -> None:
    other = UpdateHook(pool="wiki", roll=8, program="/opt/wiki")
    machine.run_agent(UPGRADE)
    machine.run_agent(other)
    machine.run_agent(UPGRADE, other)
    assert machine.programs == ["/opt/upgrade 2.1", "/opt/wiki"]


def test_hook_does_not_run_if_start_cannot_be_recorded(machine: WorkerHost) -> None:
    machine.home = machine.home / "file"
    machine.home.write_text("")
    assert "Not a directory" in machine.run_agent(UPGRADE)["shop"].trouble
    assert machine.programs == []
