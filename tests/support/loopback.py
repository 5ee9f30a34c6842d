"""A two-node cluster of real agent processes on one host, with comm paths on loopback addresses.

One shell script implements the resources. It keeps a file for each resource that is in service, runs a real
daemon for the resource "db", and logs every call.
"""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from agent.api.client import AgentClient
from agent.api.errors import Unreachable
from agent.api.reports import EventView, HierarchyView, StatusReport
from agent.comm.keys import generate
from tests.support import reset_guard
from tests.support.forked import ForkedProcess
from tests.support.ports import free_port
from tests.support.waiting import wait_until

EXIT_TIMEOUT_S = 20.0
ROOT = Path(__file__).parents[2]
KAGE = (sys.executable, "-m", "agent.cli.main")
SCRIPT = """#!/bin/sh
cd {here} || exit 9
echo "$KAGE_NODE $KAGE_ACTION $KAGE_TAG" >> calls
up=$KAGE_NODE.$KAGE_TAG
test -e "$up.$KAGE_ACTION.fails" && {{ echo "told to fail"; exit 1; }}
while test -e "$up.$KAGE_ACTION.hangs"; do sleep 0.1; done
case $KAGE_ACTION in
restore | recover)
    if test "$KAGE_TAG" = db; then
        kill -0 "$(cat "$up" 2>/dev/null)" 2>/dev/null && exit 0
        setsid sleep 600 & echo $! > "$up.new" && mv "$up.new" "$up"
    else
        : > "$up"
    fi ;;
remove)
    test "$KAGE_TAG" = db && test -e "$up" && kill "$(cat "$up")"
    rm -f "$up" ;;
quick-check)
    test "$KAGE_TAG" = db || exec test -e "$up"
    kill -0 "$(cat "$up")" ;;
esac
"""
CONFIG = """
[cluster]
name = "loopback"
key_file = "{here}/key"
quorum = "none"
heartbeat_interval = "100ms"
dead_after = "2s"
startup_grace = "{grace}"

[comm_path.lo1]
priority = 1
port = {port}
a = "127.91.1.1"
b = "127.91.1.2"

[comm_path.lo2]
priority = 2
port = {port}
a = "127.91.2.1"
b = "127.91.2.2"

[self_fence]
command = ["/bin/sh", "-c", "echo fenced >> {here}/fenced"]

[hierarchy.app]
nodes = ["a", "b"]

[hierarchy.app.resource.db]
kit = "generic"
id = "x"
restore = "{here}/script"
remove = "{here}/script"
quick_check = "{here}/script"
recover = "{here}/script"
check_interval = "{check}"

[hierarchy.app.resource.web]
kit = "generic"
depends_on = ["db"]
id = "y"
restore = "{here}/script"
remove = "{here}/script"
quick_check = "{here}/script"
check_interval = "{check}"
"""

# A configuration change that keeps peers from being declared lost when a busy host pauses an agent.
LONG_DEAD_AFTER = {'dead_after = "2s"': 'dead_after = "20s"'}


class AgentProcess:
    """The `kage agent` process of one node, with a client for its API."""

    def __init__(
        self,
        home: Path,
        node: str,
        log: Path,
        *options: str,
        program: Sequence[str] | None = None,
        **environment: str,
    ) -> None:
        """Start the agent. Execute `program` in place of `kage` if given; otherwise use the fork server."""
        self.state, self.runtime, self.log = home / node / "state", home / node / "run", log
        self.api = AgentClient(self.runtime / "agent.sock")
        reset_guard.require(home / "cluster.toml")
        arguments = (
            *("--config", f"{home}/cluster.toml", "agent", "--node", node),
            *("--state-dir", f"{self.state}", "--runtime-dir", f"{self.runtime}", *options),
        )
        env = {**os.environ, "PYTHONPATH": str(ROOT), **environment}
        self.process: subprocess.Popen[bytes] | ForkedProcess
        if program is None:
            self.process = ForkedProcess(arguments, env, log)
            return
        with log.open("wb") as output:
            self.process = subprocess.Popen(
                [*program, *arguments], stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=env
            )

    def status(self) -> StatusReport | None:
        """Return the agent's status, or None if its API is unreachable. Fail if the agent has exited."""
        assert self.process.poll() is None, self.log.read_text()
        with contextlib.suppress(Unreachable):
            return self.api.status()
        return None

    def app(self) -> HierarchyView | None:
        """Return this agent's view of the first hierarchy, or None if its API is unreachable."""
        status = self.status()
        return status.hierarchies[0] if status else None

    def reports_states(self, node: str, *states: str) -> bool:
        """Return whether this agent reports `states` for the resources on `node`, listed parents first."""
        app = self.app()
        return app is not None and tuple(resource.nodes[node].state for resource in app.resources) == states

    def events(self, kind: str) -> list[EventView]:
        """Return the agent's recent events of the given kind."""
        return [event for event in self.api.events(1_000) if event.kind == kind]

    def kill(self) -> None:
        """Kill the agent with SIGKILL to simulate a crash, and wait for it to exit."""
        self.process.kill()
        self.process.wait(EXIT_TIMEOUT_S)

    def stop(self) -> int:
        """Stop the agent with SIGTERM, as systemd does, and return its exit code."""
        self.process.terminate()
        return self.process.wait(EXIT_TIMEOUT_S)


class Loopback:
    """The files and agent processes of a two-node cluster on loopback addresses."""

    def __init__(self, home: Path, *, check: str = "200ms", grace: str = "30s") -> None:
        self.home = home
        self.program: Sequence[str] | None = None  # Set to KAGE to execute agents instead of forking them.
        self.settings = {"here": home, "port": free_port(), "check": check, "grace": grace}
        generate(home / "key")
        (home / "script").write_text(SCRIPT.format(here=home))
        (home / "script").chmod(0o755)
        self.configure()
        self.started: list[AgentProcess] = []

    def configure(self, replace: Mapping[str, str] | None = None) -> None:
        """Write the default configuration, with each key of `replace` replaced by its value."""
        text = CONFIG.format(**self.settings)
        for old, new in (replace or {}).items():
            assert old in text, old
            text = text.replace(old, new)
        (self.home / "cluster.toml").write_text(text)

    def start(
        self, node: str, *options: str, program: Sequence[str] | None = None, **environment: str
    ) -> AgentProcess:
        """Start the agent of `node`. If given, `program` runs in place of `kage`, e.g. to inject a bug."""
        log = self.home / f"{node}-{len(self.started)}.log"
        agent = AgentProcess(self.home, node, log, *options, program=program or self.program, **environment)
        self.started.append(agent)
        return agent

    def start_both(self) -> tuple[AgentProcess, AgentProcess]:
        """Start both agents, and wait until both report that the hierarchy is in service on node a."""
        a, b = self.start("a"), self.start("b")
        for agent in (a, b):
            wait_until(partial(agent.reports_states, "a", "ISP", "ISP"))
            wait_until(partial(agent.reports_states, "b", "OSU", "OSU"))
        return a, b

    def calls(self, *excluded: str) -> list[str]:
        """Return the logged calls of the resource script, without the actions in `excluded`."""
        calls = self.home / "calls"
        lines = calls.read_text().splitlines() if calls.exists() else []  # The script may not have run yet.
        return [line for line in lines if line.split()[1] not in excluded]

    def daemon(self, node: str) -> int:
        """Return the pid of the daemon that implements the resource "db" on `node`."""
        return int((self.home / f"{node}.db").read_text())

    def close(self) -> None:
        """Kill all agents and daemons of the cluster."""
        for agent in self.started:
            if agent.process.poll() is None:
                agent.kill()
        for file in self.home.glob("?.db"):
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(file.read_text()), signal.SIGKILL)


@contextlib.contextmanager
def loopback(home: Path, *, check: str = "200ms", grace: str = "30s") -> Iterator[Loopback]:
    """Provide a two-node loopback cluster, and kill its processes on exit."""
    cluster = Loopback(home, check=check, grace=grace)
    try:
        yield cluster
    finally:
        cluster.close()


def is_alive(pid: int) -> bool:
    """Return whether the process is running. A zombie counts as not running."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:  # The process may be reaped during the read.
        return False


NOBODY = 65_534
# Runs a command as the user nobody. The command may read any file, because the interpreter may be in another
# user's home directory, but it may write only its own files.
AS_NOBODY = (
    *("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"),
    *("--bounding-set=-all,+dac_read_search", "--inh-caps=-all,+dac_read_search"),
    "--ambient-caps=+dac_read_search",
)


def chown_to_nobody(home: Path) -> None:
    """Change the owner of `home` and everything below it to the user `nobody`."""
    for path in (home, *home.rglob("*")):
        os.chown(path, NOBODY, NOBODY)
