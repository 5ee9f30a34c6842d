"""Determines which processes end when the applications above a filesystem are stopped."""

import os
import re
from collections.abc import Collection
from contextlib import suppress
from typing import Any

from agent.system.processes import procfs
from agent.system.systemd.unit_properties import parse_commands
from recovery_kits.contract import Kit
from recovery_kits.filesystem.namespaces import name_of
from recovery_kits.linux.obstacles import SEARCH_THREADS
from recovery_kits.systemd.unit import query_properties

# The kits whose stop ends only the processes that they report.
_SELF_CONTAINED = frozenset({"container", "haproxy", "mariadb", "mysql", "postgresql"})
# The programs with which a stop command can release something other than the application's own processes.
_MANAGERS = re.compile(
    r"\b(docker|podman|nerdctl|ctr|crictl|lxc|machinectl|virsh|systemctl|service|supervisorctl"
    r"|fuser|lsof|pkill|killall|umount|losetup|swapoff|exportfs)\b"
)
_STOP_COMMANDS = ("ExecStop", "ExecStopPost")
_DEPENDENTS = ("ConsistsOf", "RequiredBy", "BoundBy", "PropagatesStopTo")
_SIGNALS_OWN_PROCESS = frozenset({"kill", "start-stop-daemon"})
_MAX_SCRIPT_BYTES = 1 << 20


def with_relatives(pids: Collection[int]) -> set[int]:
    """Return the living `pids`, the other members of their control groups, and all their descendants."""
    groups = dict[int, tuple[str, ...]]()
    for pid in procfs.list_pids():
        with suppress(OSError):  # The process has exited.
            groups[pid] = tuple(procfs.read_cgroups(pid).values())
    shared = {groups.get(pid) for pid in pids} - {groups.get(os.getpid()), groups.get(1)}
    return set(procfs.read_trees([pid for pid, group in groups.items() if pid in pids or group in shared]))


async def may_release_more(kit: Kit[Any]) -> bool:
    """Return whether a resource's stop may do more than end its known processes, as `docker stop` does."""
    if not kit.is_application or kit.aws_services or kit.kind == "nfs":
        return False
    pids = set(kit.processes())
    commands = await SEARCH_THREADS.run(lambda: [name_of(pid) for pid in with_relatives(pids)])
    if not commands:
        return True  # The application's processes are unknown.
    if kit.kind in _SELF_CONTAINED:
        return False
    if any(map(_MANAGERS.match, commands)):
        return True
    if kit.kind == "systemd":
        unit = await query_properties(kit.tools.run, kit.parameters.unit, (*_STOP_COMMANDS, *_DEPENDENTS))
        programs = {command.program.rpartition("/")[2] for command in parse_commands(unit, *_STOP_COMMANDS)}
        return any(unit[key] for key in _DEPENDENTS) or not programs <= _SIGNALS_OWN_PROCESS
    return kit.kind != "generic" or await SEARCH_THREADS.run(lambda: _script_calls_manager(kit))


def _script_calls_manager(kit: Kit[Any]) -> bool:
    with kit.parameters.remove.open(errors="replace") as script:
        text = script.read(_MAX_SCRIPT_BYTES + 1)
    if len(text) > _MAX_SCRIPT_BYTES:
        return True  # The unread part may call one.
    return any(_MANAGERS.search(line) for line in text.splitlines() if not line.lstrip().startswith("#"))
