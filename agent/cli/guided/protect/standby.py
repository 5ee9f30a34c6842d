"""Plans `kage protect --standby`, which prepares a node by hand while the cluster has an older agent."""

from __future__ import annotations

from functools import partial

from agent.cli.guided import host
from agent.cli.guided.protect import database, engines, storage
from agent.cli.guided.protect.cluster import Cluster
from agent.cli.guided.protect.graph import UnitGraph
from agent.cli.guided.protect.migration import journal_path
from agent.cli.guided.steps import Step, StepError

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


def _retire(unit: str) -> None:
    engines.disable(unit)
    host.systemctl("stop", "--", unit)
