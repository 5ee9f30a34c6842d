"""A stand-in for systemd that restarts the agent when it exits, and terminates only the agent on stop.

As with KillMode=process, processes that the agent started survive it. They are killed when the machine powers
off.
"""

import signal
from collections.abc import Mapping

from tests.machines.machine import Machine, wait_until
from tests.machines.protocols import MachineLike, ProcessLike

# $1 is the agent's pid file. The sleep keeps an agent in a crash loop from saturating a core.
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
    while kill -0 "$pid" 2>/dev/null; do wait "$pid"; code=$?; done  # A trap interrupts wait.
    echo "supervisor: the agent ended with $code"
    [ "$code" != 2 ] || stopping=1  # The agent cannot start and has logged the reason, so do not retry.
    [ "$stopping" ] || sleep 0.05
done
"""

PID_TIMEOUT_S = 20.0


class SupervisedAgent:
    """An agent that runs on a lab machine under a supervisor, which restarts it whenever it exits."""

    def __init__(
        self,
        machine: MachineLike,
        argv: tuple[str, ...],
        env: Mapping[str, str],
        pre_start_check: tuple[str, ...] = (),
    ) -> None:
        """Store the agent's command. `pre_start_check` is an optional command that must succeed before each
        `start`.
        """
        self._machine, self._argv, self._env, self._pre_start_check = machine, argv, env, pre_start_check
        self._process: ProcessLike | None = None
        self._pid_file = "/run/supervised.pid"

    def start(self, **env: str) -> None:
        """Start the supervisor and the agent. Raise CommandFailedError if the pre-start check fails.

        `env` extends the agent's environment.
        """
        if self._pre_start_check:
            self._machine.run(*self._pre_start_check)
        self._process = self._spawn({**self._env, **env})

    def _spawn(self, env: Mapping[str, str]) -> ProcessLike:
        argv = ("sh", "-c", _SUPERVISE, "supervisor", self._pid_file, *self._argv)
        return self._machine.spawn(*argv, log=self.log, env=env)

    @property
    def log(self) -> str:
        """Return the name of the agent's log file, to which restarted agents append."""
        return f"{self._machine.name}.agent.log"

    def pid(self) -> int:
        """Return the agent's pid in the machine's PID namespace. The pid changes with every restart."""
        read = list[str]()  # The pid file is briefly empty at each start.
        wait_until(
            lambda: read.append(self._read_pid()) or read[-1],
            PID_TIMEOUT_S,
            f"{self._machine.name}: agent started",
        )
        return int(read[-1])

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the agent. SIGKILL simulates a crash, and SIGSTOP a hang."""
        self._machine.run("kill", f"-{number.value}", str(self.pid()))

    def crash(self) -> None:
        """Kill the supervisor and the agent with SIGKILL, so that the agent is not restarted."""
        assert self._process
        self._process.send(signal.SIGKILL)
        self.signal(signal.SIGKILL)
        self._process = None

    def stop(self, timeout_s: float = 15.0) -> None:
        """Stop the agent gracefully without restarting it, as `systemctl stop` does."""
        if self._process:
            self._process.stop(timeout_s)
            self._process = None

    def _read_pid(self) -> str:
        return self._machine.run("cat", self._pid_file, check=False)


class ForkedAgent(SupervisedAgent):
    """A supervised agent that is forked from a preloaded process to save startup time
    (`tests.support.forked`).

    This works only for the working tree's `kage`, and only on a namespace machine.
    """

    def _spawn(self, env: Mapping[str, str]) -> ProcessLike:
        assert isinstance(self._machine, Machine)
        return self._machine.fork_agent(self._argv[1:], log=self.log, env=env, pid_file=self._pid_file)
