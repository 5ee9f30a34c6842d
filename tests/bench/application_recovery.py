"""Measure how long an application that Kagemusha protects is unavailable after it is killed.

The kernel reports process exits only to listeners in the host's initial namespaces. The agent therefore runs
in those namespaces, on the loopback interface, with its own control groups as it would have under systemd.
"""

import ctypes
import os
import signal
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from agent.process.app_cgroup import APPS_CGROUP_VARIABLE
from tests.bench.pairs import application_script
from tests.support.control_groups import control_group
from tests.support.loopback import KAGE, Loopback, loopback
from tests.support.ports import free_port
from tests.support.waiting import wait_until

SET_CHILD_SUBREAPER = 36  # linux/prctl.h
RESOURCE = """
[hierarchy.app.resource.db]
kit = "generic"
id = "db"
max_recoveries = 1000
check_interval = "{check_interval}"
"""


def recovery_times(preset: str, check_interval: str, times: int) -> tuple[float, ...]:
    """Kill the application `times` times, and return the seconds until it responded again after each kill."""
    with _reaping_orphans(), control_group() as groups, TemporaryDirectory() as home:
        agent_procs = groups / "agent/cgroup.procs"
        agent_procs.parent.mkdir()
        with loopback(Path(home), grace="1s") as cluster:
            port = free_port()
            _configure(cluster, preset, check_interval, port)
            program = ("sh", "-ec", 'echo $$ >"$0"; exec "$@"', f"{agent_procs}", *KAGE)
            agent = cluster.start("a", program=program, **{APPS_CGROUP_VARIABLE: f"{groups}"})
            wait_until(lambda: agent.reports_states("a", "ISP"))

            seconds = tuple(_recovery_time_s(cluster, port) for _ in range(times))
        wait_until(lambda: not any(procs.read_text() for procs in groups.glob("**/cgroup.procs")))
    return seconds


@contextmanager
def _reaping_orphans() -> Iterator[None]:
    """Make this process a child subreaper, so that it can reap a killed application at once, as systemd does.

    The init process of a container may take seconds to reap an orphan.
    """
    kernel = ctypes.CDLL(None)
    kernel.prctl(SET_CHILD_SUBREAPER, 1)
    try:
        yield
    finally:
        kernel.prctl(SET_CHILD_SUBREAPER, 0)


def _configure(cluster: Loopback, preset: str, check_interval: str, port: int) -> None:
    """Configure a single application, whose pid file is where `cluster` looks for processes to clean up."""
    script = cluster.home / "script"
    script.write_text(application_script(port, cluster.home / "a.db"))
    text = (cluster.home / "cluster.toml").read_text().partition("[hierarchy.app.resource.db]")[0]
    for key in ("heartbeat_interval", "dead_after"):
        text = "".join(line for line in text.splitlines(keepends=True) if not line.startswith(key))
    text = text.replace("[cluster]", f'[cluster]\npreset = "{preset}"')
    text += RESOURCE.format(check_interval=check_interval)
    text += "".join(f'{key} = "{script}"\n' for key in ("restore", "remove", "quick_check", "recover"))
    (cluster.home / "cluster.toml").write_text(text)


def _recovery_time_s(cluster: Loopback, port: int) -> float:
    wait_until(lambda: _responds(port))
    time.sleep(1)  # Give the agent time to find the process that it started.
    started_at, pid = time.monotonic(), cluster.daemon("a")
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
    wait_until(lambda: _responds(port))
    return time.monotonic() - started_at


def _responds(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port), 1) as application:
        application.sendall(b"\n")
        return application.recv(64).startswith(b"ok ")
    return False
