"""Announces a planned outage, and has systemd repeat the command if it is killed during one.

A transient unit waits for a file lock that the command holds. The command deletes the file before it exits,
so the unit finds the file only if the command was killed. The unit is outside the operator's login session.

Invariants:
- A command is repeated at most once, and only if it had begun an outage that the operator had confirmed.
"""

import fcntl
import os
import shlex
from collections.abc import Collection, Sequence
from contextlib import ExitStack
from pathlib import Path
from tempfile import NamedTemporaryFile

from agent.api.reports.operation_record import REQUESTER
from agent.api.reports.run_record import RECORD_VARIABLE
from agent.api.requests.hosts import HostError
from agent.api.transport.caller import local_user
from agent.guided.hosts import system
from agent.guided.options import NodeOptions
from agent.guided.recording import record_repetition
from agent.guided.steps import StepError
from agent.moves.operations.operation_lock import EVERYTHING, find_holders
from agent.system.processes import programs
from agent.system.text import PROGRESS_VARIABLE
from agent.terminal.output import ProgressLine, print_error, print_line
from agent.terminal.waiting.polling import Waiter, pending

PREFIX = "kagemusha-resume"
REPETITION_VARIABLE = "KAGE_REPETITION"  # The repeated command finds the ID of the killed run here.
UNKNOWN_RUN = "1"  # Its value if the killed run had no ID.
POLL_INTERVAL_S = 1.0
RESTART_S = 10  # The usual time to stop a server, apply the configuration and start the server again.


class Outage(ExitStack):
    """The scope in which a command may interrupt a service. `arguments` are those that repeat the command."""

    def __init__(self, options: NodeOptions, arguments: Sequence[str]) -> None:
        super().__init__()
        self._options, self._arguments = options, arguments

    def begin(self, stopping: Sequence[str]) -> None:
        """Arrange the repetition, and announce that the units in `stopping`, if any, are about to stop."""
        if REPETITION_VARIABLE not in os.environ:
            try:
                self._arrange_repetition()
            except (HostError, OSError) as error:
                print_error(f"if this command is killed, you must repeat it yourself: {error}")
        if stopping and not self._options.json:
            ProgressLine(enabled=True).clear()
            print_line(f"The downtime begins: stopping {', '.join(stopping)}.")

    def _arrange_repetition(self) -> None:
        lock = self.enter_context(NamedTemporaryFile(prefix=f"{PREFIX}-", dir="/run", delete=False))  # noqa: SIM115
        self.callback(os.unlink, lock.name)  # This precedes the release of the lock.
        fcntl.flock(lock, fcntl.LOCK_EX)
        socket, state_dir = (
            Path(path).absolute() for path in (self._options.socket, self._options.state_dir)
        )
        paths = (f"--socket={socket}", f"--state-dir={state_dir}")
        command = shlex.join((*programs.kage_command(), *self._arguments, *paths, "--yes"))
        script = f"(flock 0 <{lock.name} && rm {lock.name}) 2>/dev/null && exec {command} || true"
        reporting = [name for name in (RECORD_VARIABLE, PROGRESS_VARIABLE) if name in os.environ]
        record_repetition(f"{Path(lock.name).name}.service")
        system.run(
            *("systemd-run", "--collect", f"--unit={Path(lock.name).name}"),
            *(
                f"--property=SyslogIdentifier={PREFIX}",
                f"--setenv={REPETITION_VARIABLE}={REQUESTER.get() or UNKNOWN_RUN}",
            ),
            f"--setenv=SUDO_USER={local_user()}",
            *(f"--setenv={name}={os.environ[name]}" for name in reporting),
            f"--description=Repetition of kage {self._arguments[0]} in case it is killed",
            *("sh", "-c", script.replace("$", "$$")),  # systemd expands variables.
        )


def await_earlier_command(options: NodeOptions, subjects: Collection[str] = (EVERYTHING,)) -> None:
    """Wait until no repetition of a killed command holds this host's lock on the subjects."""
    hint = f"it was killed, and `journalctl -t {PREFIX}` shows its repetition"
    waiter = Waiter(
        timeout_s=system.TIMEOUT_S,
        interval_s=POLL_INTERVAL_S,
        shows_progress=not options.json,
        interrupt_hint=hint,
    )
    result, _ = waiter.until(
        lambda: any(holder.is_repetition for holder in find_holders(options.socket.parent, subjects)),
        lambda is_running: pending("waiting for an earlier command to finish" if is_running else ""),
    )
    if not result.reached:
        raise StepError("an earlier command is still moving a service on this host", hint, result.exit_code)
