"""Finds and kills the health check responders on this host, using recovery_kits/linux/processes.py.

Call these functions in a worker thread. They block for a few milliseconds, and `kill` for up to its timeout.
"""

from dataclasses import dataclass
from pathlib import Path

from recovery_kits.lb_health import responder
from recovery_kits.lb_health.responder import ResponderConfig
from recovery_kits.linux import processes
from recovery_kits.linux.processes import PYTHON_FLAGS, Process

PROGRAM = Path(responder.__file__)


@dataclass(frozen=True)
class Responder:
    """A running health check responder process, with the owner ID and settings from its command line."""

    pid: int
    owner: str
    config: ResponderConfig | None  # None if the settings are in an unknown format.


def responders(owner: str) -> list[Responder]:
    """Return the running responders that were started with the given owner ID (one ID per resource)."""
    found = map(_parse, processes.running(responder.NAME, lambda process: _has_owner(process, owner)))
    return [entry for entry in found if entry is not None]


def with_tag(tag: str) -> list[Responder]:
    """Return the running responders of the resource `tag`, regardless of which process started them.

    An agent and a `kage` command use different runtime directories, and so different owner IDs for the same
    tag.
    """
    found = map(_parse, processes.running(responder.NAME, lambda _process: True))
    return [entry for entry in found if entry is not None and Path(entry.owner).name == tag]


def kill(owner: str, timeout_s: float) -> None:
    """Kill all responders with the given owner ID, and wait until they have exited.

    Raise TimeoutError if one outlives the timeout, or PermissionError if one belongs to another user.
    """
    processes.kill_all(responder.NAME, lambda process: _has_owner(process, owner), timeout_s)


def _has_owner(process: Process, owner: str) -> bool:
    found = _parse(process)
    return found is not None and found.owner == owner


def _parse(process: Process) -> Responder | None:
    """Parse a process's command line as that of a responder. Return None if it is a different program."""
    match process.argv:
        case [_, *flags, script, owner, config_json] if (*flags, Path(script).name) == (
            *PYTHON_FLAGS,
            PROGRAM.name,
        ):
            return Responder(process.pid, owner, ResponderConfig.from_json(config_json))
    return None
