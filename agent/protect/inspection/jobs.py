"""Refuses to replicate data that an unguarded job names on some node."""

import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

from agent.api.requests.hosts import FindJobs, UnguardedJob
from agent.core.text.phrases import message
from agent.guided.hosts.mirror_setup import mount_point
from agent.guided.jobs import describe_related_jobs
from agent.guided.steps import StepError
from agent.i18n import in_english
from agent.protect.cluster import Cluster
from agent.protect.inspection.advice import list_mount_points
from agent.protect.inspection.application import Application
from agent.protect.inspection.engines import ENGINES
from agent.readiness.jobs.finder import describe_problem, describe_remedy
from agent.readiness.jobs.trace import Subject
from agent.terminal.sentences import Sentence


def require_guarded_jobs(cluster: Cluster, application: Application, nodes: Sequence[str]) -> None:
    """Raise StepError if a job on one of `nodes` names the data that will move."""
    subject = _describe_subject(cluster, application)
    if not subject.directories:
        return
    table = cluster.hierarchy(application.name) or {}
    request = FindJobs(
        hierarchy=subject.name,
        directories=list(subject.directories),
        mount_points=list(subject.mount_points),
        managed=list(subject.units),
        accepted=list(map(str, [*table.get("may_differ", ()), *cluster.options.accept])),
    )
    found = {node: cluster.change_host(node, request).jobs for node in nodes}
    if any(found.values()):
        raise _refuse(found)


def describe_other_jobs(cluster: Cluster, application: Application) -> list[str]:
    """Return a note about this node's jobs that seem to belong to the service, but name none of its data."""
    table = cluster.hierarchy(application.name) or {}
    entries = [*application.compare, *application.uses, *table.get("compare", ()), *table.get("uses", ())]
    accepted = [*table.get("may_differ", ()), *cluster.options.accept]
    return describe_related_jobs(
        _describe_subject(cluster, application), list(map(Path, entries)), list(map(Path, accepted))
    )


def _describe_subject(cluster: Cluster, application: Application) -> Subject:
    """Return the hierarchy as it will be with `application`, and the directories that this run moves."""
    name = application.name
    resources = [resource for _, _, resource in cluster.resources("systemd", *ENGINES, of=name)]
    units = [*application.unit_names, *(resource["unit"] for resource in resources if "unit" in resource)]
    server = application.standalone_server
    directories = [server.data] if server else application.paths
    mounts = [str(mount_point(name))] if directories else []
    mounts += [*application.paths, *map(str, list_mount_points(cluster, name))]
    return Subject(name=name, directories=directories, mount_points=mounts, units=units)


def _refuse(found: Mapping[str, Sequence[UnguardedJob]]) -> StepError:
    """Return the error that lists the jobs by node. Only the terminal's text has their commands."""
    nodes_by_job = dict[tuple[str, str], tuple[UnguardedJob, list[str]]]()
    for node, jobs in found.items():
        for job in jobs:
            nodes_by_job.setdefault((job.name, job.guarded_line or job.guard), (job, []))[1].append(node)
    clauses = []
    lines = ["a standby's data directory is empty, so a job that runs there could erase a backup"]
    for job, nodes in nodes_by_job.values():
        problem = describe_problem(job, ", ".join(nodes))
        clauses += [problem, describe_remedy(job)]
        if job.guarded_line:
            lines += [f"  {in_english(problem)}; replace that line with:", f"    {job.guarded_line}"]
        else:
            lines.append(f"  {in_english(problem)}; {in_english(describe_remedy(job))}")
    files = sorted({job.file for job, _ in nodes_by_job.values()})
    options = " ".join(f"--accept {shlex.quote(file)}" for file in files)
    hint = (
        "guard these jobs, and run the same command again. A guarded job is skipped until the data is on the "
        f"mirror. To let a job run on every node instead, add: {options}"
    )
    return StepError(
        Sentence(message("clauses", clauses=clauses), cli="\n".join(lines)),
        Sentence(message("hint-guard-jobs", files=files), cli=hint),
        field="accept",
    )
