"""Reports this host's unguarded jobs for the commands that run beside the agent. The functions block.

A job that names a hierarchy's data is a problem. A job that only runs as one of the service's users, or names
its code, gets a note, because that is no proof that the job belongs to the service.

Invariant: a finding or a note names a job's file or timer, and never its command, which may contain a secret.
"""

import asyncio
import pwd
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path

from agent.api.requests.hosts import HostError
from agent.config.model import Config
from agent.core.ids import HierarchyId, NodeId
from agent.core.text.phrases import message
from agent.guided.hosts import system
from agent.readiness.comparison.links import find_named_paths
from agent.readiness.comparison.scope import TREE, Scope
from agent.readiness.comparison.usage import CONTENT, code_directory
from agent.readiness.jobs.finder import DISK_TIMEOUT_S, MAX_JOBS, JobFinder, describe_subject, name_job
from agent.readiness.jobs.trace import Subject
from agent.system.blocking import DiskRunner
from agent.system.manual import page
from agent.system.processes import procfs
from agent.system.systemd.unit_properties import Properties, parse_units, show_arguments, split_list
from agent.terminal.sentences import Sentence
from recovery_kits.contract import Finding

MAX_OWNED_ENTRIES = 1_000
_SHARED_USERS = frozenset({"", "root", "0", "nobody", "daemon"})  # Their jobs belong to no one service.
_APPLICATION_TREES = (*CONTENT, "/opt/")


def find_job_problems(config: Config, node: NodeId) -> Iterator[Finding]:
    """Yield the problems that the readiness check reports for the jobs of this host, which is `node`."""
    for name in _list_movable(config, node):
        try:
            hazards = asyncio.run(JobFinder(system.run_async).find_hazards(config, node, name))
        except (HostError, OSError) as error:
            problem = f"the jobs of {node} cannot be checked: {error}"
            yield Finding(problem, "run this command as root, and check for a hung disk", note=True)
            return
        yield from (replace(finding, problem=f"{name}: {finding.problem}") for _, finding in hazards)


def describe_configured_jobs(config: Config, node: NodeId) -> Iterator[str]:
    """Yield the note of `describe_related_jobs` for each hierarchy that can move to or from this node."""
    for name in _list_movable(config, node):
        entries = [*config.compare.get(name, ()), *config.uses.get(name, ())]
        notes = describe_related_jobs(
            describe_subject(config, name, node), entries, config.may_differ.get(name, ())
        )
        yield from (f"{name}: {note}" for note in notes)


def describe_related_jobs(subject: Subject, entries: Sequence[Path], accepted: Sequence[Path]) -> list[str]:
    """Return a note about the unguarded jobs of a service's users or code that name none of its data.

    `entries` are those of the hierarchy's keys `compare` and `uses`.
    """
    data = [*subject.directories, *subject.mount_points]

    async def find_names() -> list[str]:
        signs = partial(_find_signs, subject.units, entries, data)
        directories, users = await DiskRunner(DISK_TIMEOUT_S).run(signs)
        traces = await JobFinder(system.run_async).trace_all(
            replace(subject, directories=[*data, *directories])
        )
        return [
            name_job(job)
            for job, trace in traces
            if (trace.mentions or (job.user in users and not trace.guards))
            and not any(mention.directory in data for mention in trace.mentions)
            and not Scope(accepted).accepts(job.file)
        ]

    names = list[str]()
    with suppress(HostError, OSError):  # The note is only advice.
        names = asyncio.run(find_names())
    text = message("note-related-jobs", names=names[:MAX_JOBS], page=page("docs/how-to/run-jobs.md"))
    return [Sentence(text)] if names else []


def describe_guarded_jobs(subject: Subject) -> list[str]:
    """Return a note about this host's jobs whose guard will always fail once the hierarchy is deleted."""
    traces = []
    with suppress(HostError, OSError):  # The note is only advice.
        traces = asyncio.run(JobFinder(system.run_async).trace_all(replace(subject, units=())))
    names = [name_job(job) for job, trace in traces if trace.guards]
    return (
        [Sentence(message("note-guarded-jobs", names=names[:MAX_JOBS], name=subject.name))] if names else []
    )


def _list_movable(config: Config, node: NodeId) -> list[HierarchyId]:
    return [spec.name for spec in config.cluster.hierarchies if node in spec.nodes and len(spec.nodes) > 1]


def _find_signs(
    units: Collection[str], entries: Sequence[Path], data: Sequence[str]
) -> tuple[list[str], set[str]]:
    """Return the directories and the users of a service."""
    properties: Sequence[Properties] = []
    with suppress(HostError):  # The host may have no systemd.
        arguments = show_arguments(("User", "WorkingDirectory", "StateDirectory"), *units)
        properties = parse_units(system.systemctl(*arguments)) if units else []
    users = {*(unit["User"] for unit in properties), *_find_users(units, data)}
    return _find_directories(properties, entries, data), users - _SHARED_USERS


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
