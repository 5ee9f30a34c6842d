"""Verifies on every node what the protection of an application will depend on. It changes nothing."""

from __future__ import annotations

from pathlib import Path

from agent.cli.guided import host
from agent.cli.guided.protect import database, trial, writers
from agent.cli.guided.protect.application import Application
from agent.cli.guided.protect.cluster import Cluster
from agent.cli.guided.steps import StepError
from agent.services.hosts.messages import HostReport, Inspect


def inspect_host(cluster: Cluster, application: Application, node: str) -> HostReport:
    """Return the state of a node's units. Raise StepError if the node cannot be prepared."""
    request = Inspect(hierarchy=application.name, units=application.unit_names, directories=application.paths)
    report = cluster.change_host(node, request)
    for unit in application.units:
        if not report.units[unit.name].exists:
            raise StepError(
                f"{node}: {unit.tag}: the unit {unit.name} does not exist, or is masked or invalid",
                "install the application on every node, and run the same command again",
            )
    services = [unit for unit in application.units if unit.name.endswith(".service")]
    running = [unit.name for unit in services if report.units[unit.name].running]
    is_elsewhere = node != cluster.me and running and not any(unit.state.running for unit in services)
    if application.directories and is_elsewhere:
        raise StepError(
            f"{running[0]} runs on {node} and not on {cluster.me}, whose data may be outdated",
            f"run this command on {node}; if {cluster.me} has the current data, stop the unit on {node}",
        )
    return report


def require_working(cluster: Cluster, application: Application, active: str | None) -> None:
    """Raise StepError unless the running units pass their checks, and all of their data can move.

    `active` is the node on which the hierarchy runs or will run.
    """
    name = application.name
    for unit in application.units:
        is_running = host.is_running(unit.name)
        if (is_running or application.directories) and active != cluster.me:
            raise StepError(
                f"{unit.name} is on {cluster.me}, but {name} is not, so joining it would stop the service",
                f"first run: kage start {name} --node {cluster.me}",
            )
        if unit.server:
            moved = list(map(Path, application.paths))
            database.require_movable(cluster, unit.check_keys(), is_running=is_running, moved=moved)
        elif is_running and unit.check:
            with trial.observing(cluster, application.units):
                fault = trial.find_fault(cluster, unit)
            if fault:
                raise StepError(
                    fault,
                    f"correct --check or repair {unit.name}; the cluster would restart a service "
                    "that fails its check",
                )
    if application.directories:
        if not Path("/proc/self/ns/mnt").samefile("/proc/1/ns/mnt"):
            raise StepError(
                "this command has a private mount namespace, so systemd would not see its mounts",
                "put `nsenter --target 1 --mount` before the command",
            )
        jobs = [job for unit in application.units for job in unit.jobs]
        writers.require_none(application.paths, [*application.unit_names, *jobs])
