"""The program of a rolling change runs once on each node, and what became of it is known."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from agent.services.pools import hooks
from agent.services.pools.hooks import Errands
from agent.services.pools.messages import Errand, Ran
from recovery_kits.contract import CommandFailed
from tests.support.services import make_context

UPGRADE = Errand(pool="shop", roll=7, program="/opt/upgrade 2.1")


class Machine:
    """A worker with its state directory; each agent that starts there knows only what that has."""

    def __init__(self, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.home, self.boot, self.programs, self.fails = home, "first", list[str](), False
        self.lasts = False  # longer than the agent
        monkeypatch.setattr(hooks, "boot_id", lambda: self.boot)

    async def _run_program(self, *argv: str, **_: object) -> str:
        self.programs.append(" ".join(argv))
        if self.lasts:
            self._began.set()
            await asyncio.Event().wait()
        if self.fails:
            raise CommandFailed(argv, 1, "no space")
        return ""

    def agent(self, *asked: Errand) -> dict[str, Ran]:
        """Start one, and stop it when all is done, or amid a program that lasts."""
        made = Errands(make_context("w1", state_dir=self.home), self._run_program)

        async def life() -> None:
            self._began = asyncio.Event()
            work = asyncio.gather(*(made.run(each) for each in asked))
            await asyncio.wait([work, asyncio.create_task(self._began.wait())], return_when="FIRST_COMPLETED")

        asyncio.run(life())
        return made.ran


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    return Machine(tmp_path, monkeypatch)


@pytest.mark.parametrize("fails", [False, True])
def test_what_became_of_it_is_known_to_the_next_agent_too(machine: Machine, fails: bool) -> None:
    machine.fails = fails
    ran = machine.agent(UPGRADE)
    assert ran == {"shop": Ran(roll=7, trouble="/opt/upgrade exited with 1: no space" if fails else "")}
    assert machine.agent(UPGRADE) == ran
    assert machine.programs == ["/opt/upgrade 2.1"]


def test_one_whose_agent_was_restarted_meanwhile_has_failed(machine: Machine) -> None:
    machine.lasts = True
    assert machine.agent(UPGRADE) == {}
    assert "see on that node whether it has ended" in machine.agent(UPGRADE)["shop"].trouble
    assert len(machine.programs) == 1


def test_one_that_restarts_its_machine_has_done_so(machine: Machine) -> None:
    machine.lasts = True
    machine.agent(UPGRADE)
    machine.boot = "second"
    assert machine.agent(UPGRADE) == {"shop": Ran(roll=7)}
    assert len(machine.programs) == 1


def test_those_of_two_pools_dont_disturb_each_other(machine: Machine) -> None:
    other = Errand(pool="wiki", roll=8, program="/opt/wiki")
    machine.agent(UPGRADE)
    machine.agent(other)
    machine.agent(UPGRADE, other)
    assert machine.programs == ["/opt/upgrade 2.1", "/opt/wiki"]


def test_it_isnt_run_where_that_cant_be_noted(machine: Machine) -> None:
    machine.home = machine.home / "file"
    machine.home.write_text("")
    assert "Not a directory" in machine.agent(UPGRADE)["shop"].trouble
    assert machine.programs == []
