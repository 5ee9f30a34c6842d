"""Tests that a killed or crashed application triggers an immediate check, and that a requested exit does
not.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from agent.core.ids import Tag
from agent.executor.exit_monitor import ExitMonitor
from agent.fencing.reset_scope import INITIAL_PID_NAMESPACE
from agent.process.app_cgroup import AppCgroupMover
from tests.support.capabilities import PROCESS_EVENTS, needs
from tests.support.control_groups import apps
from tests.support.in_process_agent import make_agent, notices_of_kind, read_config, running, write_config
from tests.support.waiting import on_loop, until

__all__ = ["apps"]

pytestmark = [
    needs(PROCESS_EVENTS),
    pytest.mark.skipif(
        Path("/proc/self/ns/pid").stat().st_ino != INITIAL_PID_NAMESPACE,
        reason="needs the initial PID namespace (the kernel reports no process exits in a container)",
    ),
]

WEB, DB = Tag("web"), Tag("db")
SCRIPT = """#!/bin/sh
case $KAGE_ACTION in
    restore | recover)
        sleep 600 >/dev/null 2>&1 & echo $! >{home}/pid
        until grep -q sleep /proc/$!/cmdline; do :; done ;; # it is this script at first
    remove) kill $(cat {home}/pid) || true ;;
    *) grep -q sleep /proc/$(cat {home}/pid)/cmdline ;;
esac
"""


class Applications:
    """Two single-process applications and an `ExitMonitor`. `killed` lists the tags that the monitor
    reported.
    """

    def __init__(self) -> None:
        self.processes = {tag: subprocess.Popen(["sleep", "600"]) for tag in (WEB, DB)}
        self.killed = list[Tag]()
        kits = {tag: SimpleNamespace(processes=lambda tag=tag: (self.pid(tag),)) for tag in self.processes}
        self.monitor = ExitMonitor(lambda: kits, self.killed.append)

    def pid(self, tag: Tag) -> int:
        return self.processes[tag].pid

    def kill(self, tag: Tag, how: signal.Signals) -> None:
        self.processes[tag].send_signal(how)
        self.processes[tag].wait()


@asynccontextmanager
async def monitored_applications() -> AsyncIterator[Applications]:
    both = Applications()
    both.monitor.open()
    try:
        for tag in both.processes:
            both.monitor.refresh_pids(tag)
        yield both
    finally:
        both.monitor.close()
        for tag in both.processes:
            both.kill(tag, signal.SIGKILL)


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSEGV, signal.SIGABRT])
@on_loop
async def test_killed_process_is_reported_with_its_resource_tag(how: signal.Signals) -> None:
    async with monitored_applications() as both:
        both.kill(WEB, how)
        await until(lambda: both.killed == [WEB])


@on_loop
async def test_sigterm_and_unrelated_processes_are_not_reported() -> None:
    async with monitored_applications() as both:
        await asyncio.to_thread(subprocess.run, ["sh", "-c", "kill -9 $$"], check=False)
        both.kill(WEB, signal.SIGTERM)
        both.kill(DB, signal.SIGKILL)  # Events are ordered, so a report of an earlier exit would come first.
        await until(lambda: both.killed)
        assert both.killed == [DB]


@on_loop
async def test_killed_application_is_recovered_before_next_periodic_check(
    tmp_path: Path, apps: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (own := apps / "own.resource").mkdir()
    monkeypatch.setattr(AppCgroupMover, "from_environment", lambda: AppCgroupMover(own, apps))
    (script := tmp_path / "app.sh").write_text(SCRIPT.format(home=tmp_path))
    script.chmod(0o700)
    path = write_config(tmp_path, more=f'recover = "{script}"\ncheck_interval = "1h"\n')
    path.write_text(path.read_text().replace("/bin/true", str(script)))
    agent = await make_agent(tmp_path, read_config(path))
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        was = (tmp_path / "pid").read_text()
        os.kill(int(was), signal.SIGKILL)
        await until(lambda: notices_of_kind(agent, "resource-recovered"))
        assert (tmp_path / "pid").read_text() != was
        assert len(notices_of_kind(agent, "resource-failed")) == 1
    os.kill(int((tmp_path / "pid").read_text()), signal.SIGKILL)
    await until(lambda: not (apps / "db.resource/cgroup.procs").read_text())
