"""Runs `kage` in a transient systemd unit, which outlives its caller and this agent. The functions block."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from agent.api.requests.hosts import HostError
from agent.guided.hosts import system
from agent.system.processes import programs

MAX_OUTPUT_BYTES = 100_000
STATE_DIR, RUNTIME_DIR = Path("/var/lib/kagemusha"), Path("/run/kagemusha")
_SCRIPT = '"$@" >"$0.out" 2>&1; echo $? >"$0.code"'


def require_default_directories(state_dir: Path) -> None:
    """Raise HostError unless this is the agent to which a `kage` without options connects."""
    if state_dir != STATE_DIR:
        raise HostError("its agent does not use the default directories", "run the command on that node")


def start(unit: str, base: Path, arguments: Sequence[str], environment: Mapping[str, str]) -> None:
    """Start `kage`, whose output and exit code go to files with the prefix `base`."""
    Path(f"{base}.out").touch()
    command = ("sh", "-c", _SCRIPT, str(base), *programs.kage_command(), *arguments)
    system.run(
        *("systemd-run", "--collect", f"--unit={unit}", f"--description=kage {arguments[0]}"),
        "--property=TimeoutStopSec=1d",  # A stop starts a rollback, which may copy all the data back.
        *(f"--setenv={name}={value}" for name, value in environment.items()),
        *(word.replace("$", "$$") for word in command),  # systemd expands variables.
    )


def read_output(base: Path) -> str | None:
    """Return the end of a command's output, or None if it was never started."""
    path = Path(f"{base}.out")
    return path.read_bytes()[-MAX_OUTPUT_BYTES:].decode(errors="replace") if path.exists() else None


def read_exit_code(base: Path) -> int | None:
    """Return a command's exit code, or None if it is still running or its unit was stopped."""
    path = Path(f"{base}.code")
    return int(text) if path.exists() and (text := path.read_bytes().strip()).isdigit() else None
