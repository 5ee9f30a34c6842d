"""Harness that runs OCF resource agents, and the servers that they start, as an unprivileged user."""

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


class UnprivilegedRunner:
    """A `run` tool that drops root privileges for its commands and the servers that they start."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._prefix = ("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups", "--")

    async def __call__(
        self, *argv: str, env: Mapping[str, str] | None = None, log: Callable[[str], None] | None = None
    ) -> str:
        """Run the command as the user `nobody` if the tests run as root, otherwise as the current user."""
        return await self._run(*(self._prefix if os.geteuid() == 0 else ()), *argv, env=env, log=log)


@pytest.fixture
def place(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Yield a temporary folder that the unprivileged user owns. It holds the resource agents' state
    directory.
    """
    folder = Path(tempfile.mkdtemp(prefix="kage-ocf-"))
    if os.geteuid() == 0:
        os.chown(folder, NOBODY, NOBODY)
    state = folder / "state"
    state.mkdir()
    state.chmod(0o1777)
    monkeypatch.setattr(agents, "STATE", state)
    yield folder
    shutil.rmtree(folder)


class UnprivilegedGroup:
    """A wrapper for a resource's control group that runs its commands unprivileged."""

    def __init__(self, inner: ResourceGroup) -> None:
        self.run, self.is_empty, self.end = UnprivilegedRunner(inner.run), inner.is_empty, inner.end


class Host:
    """A factory for `ocf` kits that run unprivileged and log to `lines`."""

    def __init__(self, run: Run) -> None:
        self.run, self.lines = UnprivilegedRunner(run), list[str]()
        self.forced = list[str]()  # The warnings about forced stops.

    def kit(
        self,
        agent: str,
        parameters: Mapping[str, Value] | None = None,
        run: Run | None = None,
        limits: Limits | None = None,
        group: Group | None = None,
        **others: object,
    ) -> OcfKit:
        """Create a kit for the resource agent `agent` with the given OCF parameters."""
        tools = Tools(
            tag="res",
            node="db-01",
            run=run or self.run,
            aws=NoAws(),  # type: ignore[arg-type]
            limits=limits or Limits(),
            log=self.lines.append,
            group=group,
            report_forced_stop=self.forced.append,
        )
        return OcfKit(OcfParameters(agent=agent, parameters=parameters or {}, **others), tools)  # type: ignore[arg-type]


@pytest.fixture
def host(real_run: Runner, place: Path) -> Host:
    """Return a factory for `ocf` kits that run real commands on the test host."""
    return Host(real_run)
