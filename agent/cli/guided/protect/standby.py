"""Describes where a standby keeps its originals, and plans `kage protect --standby` for an older agent."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from agent.api.errors import ApiError
from agent.cli.guided import host
from agent.cli.guided.protect import database, engines, storage
from agent.cli.guided.protect.cluster import Cluster
from agent.cli.guided.protect.graph import UnitGraph
from agent.cli.guided.protect.migration import journal_path
from agent.cli.guided.steps import Step, StepError
from agent.cli.ui.sentences import Sentence
from agent.core.phrases import message
from agent.services.hosts.directories import ORIGINAL_SUFFIX
from agent.services.hosts.messages import HostReport, Inspect
from agent.system.leftovers import enclosing_directory

_HINT = "use --standby on the other nodes"


def plan_standby(cluster: Cluster) -> list[Step]:
    """Return the steps that keep the named services from running on this node outside the cluster."""
    options, graph = cluster.options, UnitGraph()
    units, mirrored = list[str](), list[str]()
    for service in (options.service, *options.more_services):
        if engine := engines.find_engine(service):
            units += engines.find_units(engine, service)
            existing = (name for name, _, _ in cluster.resources(engine.kit))
            mirrored.append(options.hierarchy or next(existing, engine.kit))
        else:
            unit = graph.resolve(service, cluster.me)
            units += [*graph.values(unit, "TriggeredBy"), unit]
    for name in filter(cluster.has_only_storage, cluster.values.get("hierarchy", {})):
        if journal_path(cluster, name).exists() or database.record_path(cluster, name).exists():
            raise StepError(f"the data of {name} is being moved from {cluster.me}", _HINT)
    for unit in units:
        manager = database.managing_hierarchy(cluster, unit)
        if manager and (view := cluster.view(manager)) and view.owner == cluster.me:
            raise StepError(f"{cluster.me} is the active node of {manager}, which runs {unit}", _HINT)
    stops = [
        Step(
            f"{unit} stopped on {cluster.me}, and disabled at boot",
            partial(_retire, unit),
            done=not (engines.starts_at_boot(unit) or host.is_running(unit)),
            mark="~",
            detail="This node's own instance goes offline. Its files are kept.",
        )
        for unit in dict.fromkeys(units)
    ]
    return [*stops, *(storage.plan_host(mirrored[0]) if mirrored else ())]


def describe_moves(paths: Sequence[str], report: HostReport) -> list[str]:
    """Return the lines of the plan that say where a standby puts its own directories."""
    return [
        Sentence(message("step-sets-aside", own=path, place=report.places[path]), "detail")
        if path in report.places
        else f"Renames its own {path} to {path}{ORIGINAL_SUFFIX}, where a web server may publish it. "
        "To prevent that, upgrade that node first."
        for path in paths
    ]


def describe_exposed_originals(cluster: Cluster, name: str, nodes: Sequence[str]) -> list[str]:
    """Return a note for each original that has stayed beside the data on one of `nodes`."""
    notes = list[str]()
    for node in nodes:
        with suppress(ApiError):  # The service is protected nevertheless, and the plan has had the warning.
            originals = cluster.client.host(node, Inspect(hierarchy=name)).record.originals.values()
            notes += [
                f"{node} keeps its original in {original}, where a web server may publish it. Move it, or "
                "run `kage doctor` there, which needs a release after 0.4.0."
                for original in originals
                if original and not enclosing_directory(Path(original))
            ]
    return notes


def _retire(unit: str) -> None:
    engines.disable(unit)
    host.systemctl("stop", "--", unit)
