"""Finds this host's cron jobs and timers that belong to a service, but that the cluster does not manage.

A job belongs to a service if it runs as one of the service's users, or if its command or a script that it
calls names one of the service's directories. The result is only advice, so an unreadable source is skipped.

Invariant: a note names a job's file or timer, and never its command, which may contain a secret.
"""

from __future__ import annotations

import asyncio
import pwd
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from agent.api.requests.hosts import HostError
from agent.config.model import Config
from agent.core.ids import NodeId
from agent.core.text.phrases import message
from agent.guided.hosts import system
from agent.readiness.comparison.links import find_named_paths
from agent.readiness.comparison.scope import TREE, Scope, is_leftover
from agent.readiness.comparison.usage import CONTENT, code_directory
from agent.system.blocking import BlockingRunner
from agent.system.files import user_paths
from agent.system.manual import page
from agent.system.processes import procfs
from agent.system.systemd.unit_properties import Properties, parse_units, show_arguments, split_list
from agent.system.text import is_nameable
from agent.terminal.sentences import Sentence

ROOT = Path("/")
MAX_FILE_BYTES = 65_536
MAX_NAMED = 20
MAX_OWNED_ENTRIES = 1_000
SEARCH_TIMEOUT_S = 10.0
_CRON_FILES = ("etc/crontab", "etc/cron.*/[!.]*", "var/spool/cron/*", "var/spool/cron/crontabs/*")
_CRON_LINE = re.compile(r"(?m)^[ \t]*(?:@\w+|[\d*]\S*(?:[ \t]+\S+){4})[ \t]+((\S+).*)")
_CRON_VARIABLE = re.compile(r"(?m)^[ \t]*(\w+)[ \t]*=[ \t]*(.*)")
_GUARD = re.compile(r"\bkage\b[^;&|\n]*\sis-active\b|\bmountpoint( +-\S+)* +[\"'$/]")
_ACTIVE_TARGET = "kagemusha-active@"
_JOB_PROPERTIES = ("TriggeredBy", "User", "WorkingDirectory", "ExecStart", "ExecCondition", "ExecStartPre")
_TIES = ("PartOf", "BindsTo", "Requisite")
_SHARED_USERS = frozenset({"", "root", "0", "nobody", "daemon"})  # Their jobs belong to no one service.
_APPLICATION_TREES = (*CONTENT, "/opt/")


class _Job(NamedTuple):
    name: str
    user: str
    commands: str


def describe_service_jobs(
    name: str, units: Collection[str], *, data: Sequence[str], entries: Iterable[Path]
) -> list[str]:
    """Return a note about the jobs of the hierarchy `name`, if there are any. Performs blocking disk I/O.

    `data` are its replicated directories, and `entries` are those of its keys `compare` and `uses`.
    """
    properties = _show_units(("User", "WorkingDirectory", "StateDirectory"), units)
    paths = [*data, *_find_directories(properties, list(entries), data)]
    users = {*(unit["User"] for unit in properties), *_find_users(units, data)}
    if data:
        return describe_jobs(paths, users, units)
    if not (names := _name_jobs(paths, users, units)):
        return []
    manual = page("docs/how-to/run-jobs.md")
    return [Sentence(message("note-jobs-without-data", names=names, name=name, page=manual))]


def describe_jobs(paths: Sequence[str], users: Collection[str], protected: Collection[str]) -> list[str]:
    """Return a note about the jobs that name one of `paths` or run as one of `users`, if there are any.

    The first path is a mount point, and `protected` are the units that the cluster manages.
    """
    names = _name_jobs(paths, users, protected)
    return [Sentence(message("note-jobs", names=names, place=paths[0]))] if names else []


def describe_configured_jobs(config: Config, node: NodeId) -> Iterator[str]:
    """Yield a note for each hierarchy with a standby that has unmanaged jobs on this node."""
    runner = BlockingRunner("the disk", timeout_s=SEARCH_TIMEOUT_S)
    for spec in config.cluster.hierarchies:
        if node not in spec.nodes or len(spec.nodes) < 2:
            continue
        setups = [config.resources[resource.tag] for resource in spec.resources]
        units = [unit for setup in setups if (unit := getattr(setup.parameters[node], "unit", None))]
        mounts = [setup.parameters[node] for setup in setups if setup.kit == "filesystem"]
        # The bind mounts come last, and the operator knows the data by their paths.
        data = [str(mount.mount_point) for mount in reversed(mounts)]
        entries = [*config.compare.get(spec.name, ()), *config.uses.get(spec.name, ())]
        search = partial(describe_service_jobs, spec.name, units, data=data, entries=entries)
        try:
            yield from (f"{spec.name}: {note}" for note in asyncio.run(runner.run(search)))
        except TimeoutError:
            yield f"the search for the jobs of {spec.name} has timed out; check for a hung disk."
            return


def _name_jobs(paths: Sequence[str], users: Collection[str], protected: Collection[str]) -> str:
    """Return the list of the unguarded jobs that name one of `paths` or run as one of `users`, or ""."""
    patterns = [re.compile(rf"(?<![\w/.-]){re.escape(path)}(?![\w.-])") for path in paths]

    def belongs(job: _Job) -> bool:
        files = (_read(Path(word)) for word in set(re.findall(r"(?<![\w/.-])/[\w/.+-]+", job.commands)))
        text = "\n".join([job.commands, *(_strip_comments(file) for file in files if file.startswith("#!"))])
        is_own_user = job.user in users and job.user not in _SHARED_USERS
        return not _GUARD.search(text) and (is_own_user or any(pattern.search(text) for pattern in patterns))

    names = list(dict.fromkeys(job.name for job in (*_cron_jobs(), *_timer_jobs(protected)) if belongs(job)))
    return ", ".join(names[:MAX_NAMED]) + (" and more" if len(names) > MAX_NAMED else "")


def _find_directories(units: Sequence[Properties], entries: Sequence[Path], data: Sequence[str]) -> list[str]:
    """Return the directories with a service's code, content or state, but none that the whole host uses."""
    paths = [entry.parent if entry.name == TREE else entry for entry in entries]
    paths += [Path(unit["WorkingDirectory"].lstrip("!-")) for unit in units]
    with suppress(OSError):
        scope = Scope(moving=list(map(Path, data)))
        settings = scope.expand(entry for entry in entries if entry.is_relative_to("/etc"))
        paths += [path for path in find_named_paths(map(Path, settings)) if str(path).startswith(CONTENT)]
    directories = {code_directory(path) for path in paths if str(path).startswith(_APPLICATION_TREES)}
    states = (f"/var/lib/{state}" for unit in units for state in split_list(unit["StateDirectory"]))
    return sorted({*(str(directory) for directory in directories if directory), *states})


def _find_users(units: Collection[str], data: Sequence[str]) -> Iterator[str]:
    """Yield the users who run the units' processes, or own the data directories or their direct entries."""
    uids = set[int]()
    for pid in procfs.list_pids() if units else ():
        with suppress(OSError, ValueError):  # The process has exited.
            if procfs.is_in_units(pid, units):
                uids.add(procfs.read_uids(pid)[1])
    for directory in map(Path, data):
        with suppress(OSError):
            for entry in (directory, *islice(directory.iterdir(), MAX_OWNED_ENTRIES)):
                with suppress(FileNotFoundError):
                    uids.add(entry.lstat().st_uid)
    for uid in uids:
        with suppress(KeyError):  # A user without an account has no jobs.
            yield pwd.getpwuid(uid).pw_name


def _cron_jobs() -> Iterator[_Job]:
    """Yield each line of cron's tables, and each of its periodic scripts."""
    for path in sorted(path for pattern in _CRON_FILES for path in ROOT.glob(pattern)):
        if is_leftover(path.name) or not is_nameable(str(path)):
            continue
        text = _strip_comments(_read(path))
        is_personal = path.is_relative_to(ROOT / "var")
        if not (is_personal or path.name == "crontab" or path.parent.name == "cron.d"):
            yield _Job(str(path), "root", text)
            continue
        variables = _CRON_VARIABLE.findall(text)
        for command, first_word in _CRON_LINE.findall(text):
            values = [value for key, value in variables if re.search(rf"\$\{{?{key}\b", command)]
            yield _Job(str(path), path.name if is_personal else first_word, "\n".join([command, *values]))


def _timer_jobs(protected: Collection[str]) -> Iterator[_Job]:
    """Yield the job of each active timer that neither is `protected` nor stops with a protected unit."""

    def is_tied(unit: Properties, keys: Iterable[str]) -> bool:
        others = (other for key in keys for other in split_list(unit[key]))
        return any(other in protected or other.startswith(_ACTIVE_TARGET) for other in others)

    timers = {
        timer["Id"]: timer["Triggers"]
        for timer in _show_units(("Id", "ActiveState", "Triggers", *_TIES), ["*.timer"])
        if timer["ActiveState"] == "active" and timer["Id"] not in protected and not is_tied(timer, _TIES)
    }
    services = sorted({service for triggers in timers.values() for service in split_list(triggers)})
    for unit in _show_units((*_JOB_PROPERTIES, "Requisite"), services):
        if is_tied(unit, ["Requisite"]):
            continue
        commands = "\n".join(unit[key] for key in _JOB_PROPERTIES[2:])
        yield from (
            _Job(name, unit["User"], commands) for name in split_list(unit["TriggeredBy"]) if name in timers
        )


def _show_units(keys: Iterable[str], units: Collection[str]) -> Sequence[Properties]:
    try:
        return parse_units(system.systemctl(*show_arguments(keys, *units))) if units else []
    except HostError:  # The host may have no systemd.
        return []


def _strip_comments(text: str) -> str:
    return re.sub(r"(?m)^[ \t]*#.*", "", text)


def _read(path: Path) -> str:
    with suppress(OSError):
        if not path.is_relative_to("/proc") and path.is_file():
            return user_paths.read_text(path, MAX_FILE_BYTES)
    return ""
