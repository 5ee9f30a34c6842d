"""What systemd does for the agent: starts it again when it dies, and ends only it when stopped.

As with KillMode=process, what the agent started lives on when it ends; the machine's end ends all.
"""

from __future__ import annotations

import signal
from collections.abc import Mapping

from tests.machines.machine import Machine, wait_until
from tests.machines.runs import Running, Runs

# $1: the file for the agent's process number. The pause keeps a broken agent from using up a core.
_SUPERVISE = """
pidfile=$1
shift
stopping=
trap 'stopping=1; kill -TERM "$pid" 2>/dev/null' TERM
until [ "$stopping" ]; do
    "$@" &
    pid=$!
    echo "$pid" >"$pidfile"
    wait "$pid"; code=$?
    while kill -0 "$pid" 2>/dev/null; do wait "$pid"; code=$?; done  # a trap ends a wait early
    echo "supervisor: the agent ended with $code"
    [ "$code" != 2 ] || stopping=1  # it can't start, and says why: no use in trying for ever in a test
    [ "$stopping" ] || sleep 0.05
done
"""

PID_LIMIT_S = 20.0


class Supervised:
    """One agent under its supervisor."""

    def __init__(
        self, machine: Runs, argv: tuple[str, ...], env: Mapping[str, str], first: tuple[str, ...] = ()
    ) -> None:
        """`first`: a command without whose consent it isn't started."""
        self._machine, self._argv, self._env, self._first = machine, argv, env, first
        self._process: Running | None = None
        self._pid_file = "/run/supervised.pid"

    def start(self, **env: str) -> None:
        """Start the supervisor, and with it the agent; raises CommandFailed if `first` objects.

        `env` is added to its environment.
        """
        if self._first:
            self._machine.run(*self._first)
        self._process = self._begin({**self._env, **env})

    def _begin(self, env: Mapping[str, str]) -> Running:
        argv = ("sh", "-c", _SUPERVISE, "supervisor", self._pid_file, *self._argv)
        return self._machine.spawn(*argv, log=self.log, env=env)

    @property
    def log(self) -> str:
        """The name of its log, which its later lives go on writing."""
        return f"{self._machine.name}.agent.log"

    def pid(self) -> int:
        """The agent's process number as the machine counts; changes when it was started again."""
        read = list[str]()  # the file is empty for a moment at each start
        wait_until(
            lambda: read.append(self._read_pid()) or read[-1],
            PID_LIMIT_S,
            f"{self._machine.name}: agent started",
        )
        return int(read[-1])

    def signal(self, number: signal.Signals) -> None:
        """Send the agent a signal: KILL is a crash, STOP a hang."""
        self._machine.run("kill", f"-{number.value}", str(self.pid()))

    def crash(self) -> None:
        """`kill -9` of the agent, and nothing starts it again."""
        assert self._process
        self._process.send(signal.SIGKILL)
        self.signal(signal.SIGKILL)
        self._process = None

    def stop(self, within_s: float = 15.0) -> None:
        """As `systemctl stop`: the agent ends cleanly and isn't started again."""
        if self._process:
            self._process.stop(within_s)
            self._process = None

    def _read_pid(self) -> str:
        return self._machine.run("cat", self._pid_file, check=False)


class ForkedSupervised(Supervised):
    """The same for this version's `kage` on a machine of namespaces, at a smaller cost:
    `tests.support.forked`.
    """

    def _begin(self, env: Mapping[str, str]) -> Running:
        assert isinstance(self._machine, Machine)
        return self._machine.fork_agent(self._argv[1:], log=self.log, env=env, pid_file=self._pid_file)
