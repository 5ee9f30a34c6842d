"""Names in the plan of `kage protect` the scheduled jobs that the cluster would not manage."""

from __future__ import annotations

from pathlib import Path

from agent.guided.jobs import describe_service_jobs
from agent.protect.cluster import Cluster
from agent.protect.inspection.advice import list_mount_points
from agent.protect.inspection.application import Application
from agent.protect.inspection.engines import ENGINES


def describe_unmanaged_jobs(cluster: Cluster, application: Application) -> list[str]:
    """Return a note about the jobs of the hierarchy that `application` creates or extends, if it has any."""
    name = application.name
    table = cluster.hierarchy(name) or {}
    resources = [resource for _, _, resource in cluster.resources("systemd", *ENGINES, of=name)]
    units = [*application.unit_names, *(resource["unit"] for resource in resources if "unit" in resource)]
    server = application.standalone_server
    data = [server.data] if server else application.paths
    data += map(str, reversed(list_mount_points(cluster, name)))  # The bind mounts come last.
    entries = [*application.compare, *application.uses, *table.get("compare", ()), *table.get("uses", ())]
    return describe_service_jobs(name, units, data=data, entries=map(Path, entries))
