"""An OCF agent of the tests' own, and Debian's, for servers that no root runs."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import pytest

from agent.core.model import Limits
from agent.process.resource_cgroup import ResourceGroup
from agent.process.runner import Runner
from recovery_kits.contract import Group, Run, Tools
from recovery_kits.ocf import OcfKit, agents
from recovery_kits.ocf.agents import Value
from recovery_kits.ocf.parameters import OcfParameters
from recovery_kits.testing import NoAws

NOBODY = 65534


class AsNobody:
    """A `run` whose commands, and the servers that they start, aren't root's."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._before = ("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups", "--")

    async def __call__(
        self, *argv: str, env: Mapping[str, str] | None = None, log: Callable[[str], None] | None = None
    ) -> str:
        """Run it as the user nobody where that may be done."""
        return await self._run(*(self._before if os.geteuid() == 0 else ()), *argv, env=env, log=log)


@pytest.fixture
def place(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder of the user nobody's, with the agents' own state in it."""
    folder = Path(tempfile.mkdtemp(prefix="kage-ocf-"))
    if os.geteuid() == 0:
        os.chown(folder, NOBODY, NOBODY)
    state = folder / "state"
    state.mkdir()
    state.chmod(0o1777)
    monkeypatch.setattr(agents, "STATE", state)
    yield folder
    shutil.rmtree(folder)


class Grouped:
    """A resource's control group, in which nothing is root's."""

    def __init__(self, inner: ResourceGroup) -> None:
        self.run, self.is_empty, self.end = AsNobody(inner.run), inner.is_empty, inner.end


class Host:
    """A node with agents."""

    def __init__(self, run: Run) -> None:
        self.run, self.lines = AsNobody(run), list[str]()

    def kit(
        self,
        agent: str,
        parameters: Mapping[str, Value] | None = None,
        run: Run | None = None,
        limits: Limits | None = None,
        group: Group | None = None,
        **others: object,
    ) -> OcfKit:
        """The kit with these parameters."""
        tools = Tools(
            tag="res",
            node="db-01",
            run=run or self.run,
            aws=NoAws(),  # type: ignore[arg-type]
            limits=limits or Limits(),
            log=self.lines.append,
            group=group,
        )
        return OcfKit(OcfParameters(agent=agent, parameters=parameters or {}, **others), tools)  # type: ignore[arg-type]


@pytest.fixture
def host(real_run: Runner, place: Path) -> Host:
    """This machine."""
    return Host(real_run)
