"""Finds this host's jobs that name a hierarchy's data without a guard, and words the remedy for each.

`kage protect`, the readiness check and `kage doctor` all use `JobFinder`.

Invariants:
- The search changes nothing.
- A job's command may contain a secret. It is only in `UnguardedJob.guarded_line`, which no finding includes.
"""

import re
import shlex
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from agent.api.reports.readiness_checks import CheckId
from agent.api.requests.hosts import UnguardedJob
from agent.config.model import Config
from agent.core.ids import HierarchyId, NodeId
from agent.core.text.phrases import Phrase, message
from agent.executor.checks.check_runner import own_finding
from agent.i18n import in_english
from agent.readiness.comparison.packages import PackageDatabase, has_digest, spellings
from agent.readiness.comparison.scope import Scope
from agent.readiness.findings import HAZARD_SEARCH
from agent.readiness.hazards import Hazard
from agent.readiness.jobs import schedules
from agent.readiness.jobs.schedules import Job
from agent.readiness.jobs.trace import HostView, Mention, Subject, Trace, is_shell_script, trace_job
from agent.system.blocking import DiskRunner
from agent.system.systemd.unit_properties import Properties, parse_units, show_arguments
from recovery_kits.contract import Run
from recovery_kits.filesystem.mounts import read_mounts
from recovery_kits.sdk.output import read_output

# The first trace of a stock host takes a second of processor time, which a busy host stretches many times.
# A readiness check stops waiting earlier, and the next one finds the result.
DISK_TIMEOUT_S = 120.0
MAX_JOBS = 20  # The others are reported once these have a guard.
_SHARE_TYPES = ("nfs", "cifs", "smb", "autofs", "fuse", "ceph", "lustre")
_ROOTS_GUARD = re.compile(r"^\S*kage is-active \S+ *&& *")


def describe_subject(config: Config, name: HierarchyId, node: NodeId) -> Subject:
    """Return the mounts and the units of a configured hierarchy on one of its nodes."""
    setups = [config.resources[resource.tag] for resource in config.cluster.hierarchy(name).resources]
    local = [(setup.kit, setup.parameters[node]) for setup in setups if node in setup.parameters]
    mounts = [str(parameters.mount_point) for kit, parameters in local if kit == "filesystem"]
    units = [unit for _, parameters in local if (unit := getattr(parameters, "unit", None))]
    return Subject(name=name, directories=mounts, mount_points=mounts, units=units)


class JobFinder:
    """Searches the jobs of this host. The coroutines may raise OSError, and the errors of `run`."""

    def __init__(self, run: Run, packages: PackageDatabase | None = None) -> None:
        self._run = run
        self._packages = packages or PackageDatabase(run)
        self._disk = DiskRunner(DISK_TIMEOUT_S)
        # The last search for each hierarchy: its inputs, what it has read, and its result.
        self._searches = dict[str, tuple[object, HostView, list[tuple[Job, Trace]]]]()

    async def trace_all(self, subject: Subject) -> list[tuple[Job, Trace]]:
        """Return every job of this host, with what it does on a standby of a hierarchy."""
        timers = await self._show_units(schedules.TIMER_PROPERTIES, ["*.timer"])
        timers = [timer for timer in timers if timer["ActiveState"] == "active"]
        names = sorted({timer["Triggers"] for timer in timers} - {""})
        services = await self._show_units(schedules.SERVICE_PROPERTIES, names)

        def trace() -> list[tuple[Job, Trace]]:
            shares = {mount.mount_point for mount in read_mounts() if mount.type.startswith(_SHARE_TYPES)}
            jobs = [*schedules.list_cron_jobs(), *schedules.list_timer_jobs(timers, services)]
            jobs += schedules.list_personal_timer_jobs()
            inputs = (subject, shares, jobs)
            last_inputs, host, traces = self._searches.get(subject.name, (None, HostView(), []))
            if inputs != last_inputs or not host.is_current():
                host = HostView()
                traces = [(job, trace_job(job, subject, shares - {"/"}, host)) for job in jobs]
                self._searches[subject.name] = (inputs, host, traces)
            return traces

        return await self._disk.run(trace)

    async def find_unguarded(self, subject: Subject, accepted: Sequence[Path]) -> list[UnguardedJob]:
        """Return the jobs that would use the subject's directories on a standby, or are too large to tell.

        An entry of `accepted` exempts a job by its own file, or by a script that leads to the data.
        """
        if not subject.directories:
            return []
        scope = Scope(accepted)
        found = list[UnguardedJob]()
        for job, trace in await self.trace_all(subject):
            mentions = [
                mention
                for mention in dict.fromkeys(trace.mentions)
                if not any(map(scope.accepts, mention.files)) and not await self._is_housekeeping(mention)
            ]
            if mentions and len(found) < MAX_JOBS:
                directories = list(
                    dict.fromkeys(mention.directory for mention in mentions if mention.directory)
                )
                found.append(await self._disk.run(partial(_describe_job, job, directories, subject)))
        return found

    async def find_hazards(self, config: Config, node: NodeId, name: HierarchyId) -> list[Hazard]:
        """Return a problem for each unguarded job of a configured hierarchy. `node` is this host."""
        jobs = await self.find_unguarded(
            describe_subject(config, name, node), config.may_differ.get(name, ())
        )
        hazards = list[Hazard]()
        for job in jobs:
            accept = shlex.join(["kage", "ready", name, "--accept", job.file])
            remedy = f"{in_english(describe_remedy(job))}; if the job must run on every node, run `{accept}`"
            finding = own_finding(describe_problem(job, node), remedy, path=job.file)
            if job.directories:
                hazards.append(("job", replace(finding, code=CheckId.UNGUARDED_JOB)))
            else:
                hazards.append((HAZARD_SEARCH, replace(finding, certain=False)))
        return hazards

    async def _show_units(self, keys: Iterable[str], units: Collection[str]) -> Sequence[Properties]:
        if not units or not await self._disk.run((schedules.ROOT / "run/systemd/system").is_dir):
            return []
        return parse_units(await read_output(self._run, "systemctl", *show_arguments(keys, *units)))

    async def _is_housekeeping(self, mention: Mention) -> bool:
        """Return whether a package's unmodified job copies nothing, so that it finds no work on a standby."""
        if mention.may_copy:
            return False
        await self._packages.refresh()
        owners = await self._packages.owners(mention.files)
        for path in mention.files:
            digests = await self._packages.digests(owners[path]) if path in owners else {}
            digest = next((digests[name] for name in spellings(path) if name in digests), "")
            if not await self._disk.run(partial(has_digest, Path(path), digest)):
                return False
        return True


def name_job(job: Job) -> str:
    """Return the timer of a job, or its file with the number of its line."""
    return job.timer or (f"{job.file}:{job.line_number}" if job.line_number else job.file)


def describe_problem(job: UnguardedJob, node: str) -> Phrase:
    """Return the hazard of a job on `node`, without its command."""
    if not job.directories:
        return message("job-unexamined", name=job.name, node=node)
    return message("job-unguarded", name=job.name, node=node, paths=job.directories)


def describe_remedy(job: UnguardedJob) -> Phrase:
    """Return how to guard a job, without its command."""
    match job.kind:
        case "timer":
            return message("job-guard-timer", guard=job.guard, name=job.service)
        case "script":
            return message("job-guard-script", guard=job.guard)
        case "program":
            return message("job-guard-program", guard=job.guard)
        case _:
            return message("job-guard-line", guard=job.guard)


def _describe_job(job: Job, directories: Sequence[str], subject: Subject) -> UnguardedJob:
    """Return a job with its guard, which needs neither the agent nor any access to the data. This blocks."""
    # The directory of a database that moves to a new path is no mount point, but the mirror has one.
    points = [path for path in directories if path in subject.mount_points] or [*subject.mount_points][:1]
    # Unlike `&&`, an exit also covers the commands after `;` and `||`. A table may set any PATH.
    guard = " ".join(f"/bin/findmnt -M {shlex.quote(point)} >/dev/null || exit 0;" for point in points)
    kind: str = job.kind
    if job.kind == "timer":
        guard = " ".join(f"ConditionPathIsMountPoint={point.replace('%', '%%')}" for point in points[:1])
    elif job.kind == "cron":
        guard = guard.replace("%", "\\%")
    elif job.kind == "script" and not is_shell_script(schedules.read_text(Path(job.file))):
        kind = "program"
    head, command = job.line
    return UnguardedJob(
        name=name_job(job),
        kind=kind,
        file=job.file,
        directories=list(directories),
        guard=guard,
        guarded_line=f"{head}{guard} {_ROOTS_GUARD.sub('', command)}" if head else "",
        service=job.service,
    )
