"""The interface with which a kit names the places where a failure of its application leaves traces."""

from abc import ABC, abstractmethod
from pathlib import Path
from typing import NamedTuple


class Traces(NamedTuple):
    """The logs of an application, and what its supervisor has last reported about it."""

    units: tuple[str, ...] = ()  # The systemd units that run it.
    files: tuple[Path, ...] = ()  # Its log files, apart from those that are named after a unit in /var/log.
    # A command that prints its log. The Unix time from which the log is needed is appended as an argument.
    command: tuple[str, ...] = ()
    out_of_memory: str = ""  # The unit or container whose latest run was killed for lack of memory.
    killed: str = ""  # The unit whose main process has received SIGKILL.
    exited_pids: tuple[int, ...] = ()  # The main processes of the units that have failed.
    user: str = ""  # The user as which `files` are read. Set it if the application can choose their paths.
    # The unit files and scripts that start it. The logs that they name are read, and a #! line is verified.
    sources: tuple[Path, ...] = ()


class LeavesTraces(ABC):
    """An additional base class for a kit whose application has a log. See `agent.health.diagnosis`."""

    @abstractmethod
    def traces(self) -> Traces:
        """Return the application's logs. This method must not perform I/O."""
