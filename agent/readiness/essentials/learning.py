"""Learns on the owner what a running unit uses, without a restart or an observer. The functions block."""

import os
import re
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.readiness.essentials.holdings import Holdings
from agent.readiness.essentials.logins import Logins, find_pam_names
from agent.readiness.essentials.observations import is_byproduct, is_transient
from agent.readiness.essentials.processes import shares_root
from agent.system.processes import procfs
from agent.system.systemd.unit_properties import Properties, has_own_root, parse_commands
from agent.system.text import is_nameable

_ABSOLUTE = re.compile(r"(?:(?<![\w./-])(?:-\w)?|(?<=://))(/[\w@+][\w./@+-]*)")
_ON_EVERY_HOST = re.compile(r"/(dev|proc|sys|tmp|var/tmp)(/.*)?")
# Each host generates or versions these for itself, and a program starts without them.
_OF_THE_HOST = ("/usr/lib/locale/", "/usr/share/locale/", "/var/lib/sss/", "/var/db/nscd/", "/snap/")


class Inspection(NamedTuple):
    """The paths that the processes of one unit reveal."""

    opened: list[str]  # The files that are open or mapped, only for reading.
    mapped: list[str]
    arguments: list[str]  # The paths in the command line. That of a directory ends with a slash.
    pam_names: list[str]


class Learned(msgspec.Struct, frozen=True, kw_only=True):
    """The inspections of all units of a hierarchy."""

    opened: list[str] = []
    mapped: list[str] = []
    arguments: dict[str, list[str]] = {}  # By unit.
    logins: Logins = msgspec.field(default_factory=Logins)


def inspect_unit(unit: str, properties: Properties, pids: Sequence[int], held: Holdings) -> Inspection:
    """Return the inspection of a unit with the processes `pids`, oldest first, and the holdings `held`."""
    if has_own_root(properties):
        return Inspection([], [], [], [])
    members = list(filter(shares_root, pids))
    mapped = set[str]()
    uids = set[int]()
    excluded = {*held.kept, *held.archives}
    for pid in members:
        with suppress(OSError):  # The process has exited.
            uids.add(procfs.read_uids(pid)[1])
            for mapping in procfs.read_mappings(pid):
                # Code has rules of its own, and a file that is shared for writing is state.
                is_data = "x" not in mapping.permissions and mapping.permissions != "rw-s"
                (mapped if is_data else excluded).add(mapping.target)
    written = (path for path in held.kept if not is_byproduct(path))
    own = (*_OF_THE_HOST, *held.start.created, *(f"{Path(path).parent}/" for path in written))

    def is_input(path: str) -> bool:
        if path.startswith(own) or is_transient(path) or not is_nameable(path):
            return False
        with suppress(OSError):  # The file has been deleted.
            status = Path(path).stat()
            may_be_output = status.st_uid in uids and status.st_ctime >= held.started_at
            return stat.S_ISREG(status.st_mode) and not may_be_output
        return False

    opened = sorted(filter(is_input, mapped.union(held.read) - excluded))
    arguments = sorted(set(_list_arguments(properties, members)))
    return Inspection(opened, sorted(mapped.intersection(opened)), arguments, find_pam_names(unit, members))


def _list_arguments(properties: Properties, pids: Sequence[int]) -> Iterator[str]:
    """Yield the existing paths in the arguments of `ExecStart`, except for the programs themselves."""
    commands = [command for command in parse_commands(properties, "ExecStart") if not command.ignores_errors]
    lines = [command.arguments for command in commands]
    if pids and any("$" in line for line in lines):
        with suppress(OSError):  # The process has exited.
            lines.append(" ".join(procfs.read_command_line(pids[0])[1:]))
    for word in set(_ABSOLUTE.findall(" ".join(lines))).difference(command.program for command in commands):
        path = re.sub(r"^/var/run/", "/run/", os.path.normpath(word))
        if os.path.exists(path) and not _ON_EVERY_HOST.fullmatch(path):  # noqa: PTH110 (never raises)
            yield f"{path}/" if Path(path).is_dir() else path
