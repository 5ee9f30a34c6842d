"""Plans the protection of a systemd unit.

Invariants:
- A unit that runs on this node is neither stopped nor restarted. Its health check must pass before it is
  configured, and its hierarchy gets standbys only after this node has adopted the unit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial

from agent.cli import exits
from agent.cli.guided import host
from agent.cli.guided.protect import tables
from agent.cli.guided.protect.address import plan_address
from agent.cli.guided.protect.cluster import Cluster, Plan, RejectedError
from agent.cli.guided.protect.engines import ENGINES
from agent.cli.guided.steps import Step, StepError
from agent.config.edit import with_nodes
from agent.system.text import shell_word
from recovery_kits.contract import Health

_UNIT_TYPES = ("service", "socket", "target", "timer", "mount", "path")


def plan(cluster: Cluster) -> Plan:
    """Return the steps that are needed to protect the unit. Raise StepError if a node cannot run it."""
    options, unit = cluster.options, _find_unit(cluster)
    check = tables.parse_check(options.check) if options.check else None
    name, tag, is_configured = _find_place(cluster, unit, check)
    existing = cluster.hierarchy(name)
    nodes = list(existing["nodes"]) if existing else [cluster.me]
    all_nodes = nodes if len(nodes) > 1 else list(dict.fromkeys([*nodes, *cluster.nodes]))
    address = plan_address(cluster, name, tag, may_join=not is_configured)
    keys = {"kit": "systemd", "unit": unit, "health-check": check}
    new_tables = ""
    if not is_configured:
        _require_adoptable(cluster, name, unit, keys)
        storage = [tag for _, tag, _ in cluster.resources("filesystem", *ENGINES, of=name)]
        comment = "The cluster starts and stops this unit, so it must not be enabled on any node."
        new_tables = "" if existing else tables.hierarchy_table(name, nodes)
        new_tables += tables.resource_table(name, tag, comment, {**keys, "depends_on": storage})
    if new_tables or address.tables or nodes != all_nodes:
        cluster.require_standbys()
        cluster.validate(
            with_nodes(tables.append(cluster.text, new_tables + address.tables), name, all_nodes),
            fixable=[f"(systemctl disable {shell_word(unit)})"],
            standby_command=f"kage protect {shell_word(unit)} --standby",
        )
    effect = "is adopted without a restart" if host.is_running(unit) else "is started"
    steps = [
        Step(
            f"{unit} in the hierarchy {name}" + ("" if is_configured else f", where it {effect}"),
            partial(_add_unit, cluster, name, unit, new_tables),
            done=is_configured,
            detail=f"The unit is disabled at boot, because the cluster starts it.\n{new_tables}",
        ),
        *address.steps,
        Step(
            f"standby {', '.join(all_nodes[1:])}",
            partial(_add_standbys, cluster, name, all_nodes),
            done=nodes == all_nodes,
        ),
    ]
    notes = [] if check or is_configured else ["without --check, a service that hangs counts as healthy."]
    notes += [] if address.ip or options.no_vip else ["the service gets no virtual IP address; see --vip."]
    port = int(str(check["port"])) if check else None
    data_note = _describe_data(cluster, name, unit)
    notes = [] if all(step.done for step in steps) else [data_note, *notes]
    return Plan(hierarchy=name, steps=steps, port=port, notes=notes, closing_notes=[data_note])


def plan_standby(cluster: Cluster) -> list[Step]:
    """Return the steps that keep the unit from running on this node outside the cluster's control."""
    unit = _find_unit(cluster)
    for name, _, resource in cluster.resources("systemd"):
        if resource.get("unit") == unit and (view := cluster.view(name)) and view.owner == cluster.me:
            raise StepError(f"{cluster.me} is the active node of {name}", "use --standby on the other nodes")

    def retire(target: str) -> None:
        host.disable(target)
        host.systemctl("stop", "--", target)

    return [
        Step(
            f"{target} stopped on {cluster.me}, and disabled at boot",
            partial(retire, target),
            done=not (host.starts_at_boot(target) or host.is_running(target)),
            mark="~",
        )
        for target in (*host.show_unit(unit)["TriggeredBy"].split(), unit)
    ]


def _find_unit(cluster: Cluster) -> str:
    """Return the canonical name of the unit that the operator has named."""
    given = cluster.options.service
    unit = given if given.rpartition(".")[2] in _UNIT_TYPES else f"{given}.service"
    properties = host.show_unit(unit)
    if properties["LoadState"] == "not-found":
        raise StepError(
            f"the unit {unit} does not exist on {cluster.me}",
            "install the service on every node; `systemctl list-unit-files` lists the units",
        )
    return properties["Id"] or unit


def _find_place(cluster: Cluster, unit: str, check: Mapping[str, object] | None) -> tuple[str, str, bool]:
    """Return the hierarchy and the tag of the unit's resource, and whether that resource exists."""
    wanted, stem = cluster.options.hierarchy, tables.default_name(unit)
    for name, tag, resource in cluster.resources("systemd"):
        if resource.get("unit") != unit:
            continue
        if wanted not in {None, name} or check not in (None, resource.get("health-check")):
            raise StepError(
                f"{unit} is already protected as {tag} in the hierarchy {name}, with other settings",
                "edit the output of `kage config show`, and apply it with `kage config apply FILE`",
            )
        return name, tag, True
    if wanted is None and cluster.hierarchy(stem) is not None:
        raise StepError(
            f"the hierarchy {stem} already exists, and does not contain {unit}",
            f"add --hierarchy {stem} to join it, or --hierarchy with a new name",
            exits.USAGE,
        )
    return wanted or stem, f"{stem}-{unit.rpartition('.')[2]}", False


def _require_adoptable(cluster: Cluster, name: str, unit: str, keys: Mapping[str, object]) -> None:
    """Raise StepError if configuring the unit would make the cluster stop or restart it on this node."""
    if not host.is_running(unit):
        return
    if (view := cluster.view(name)) is not None and view.owner != cluster.me:
        raise StepError(
            f"{unit} runs on {cluster.me}, but {name} does not, so joining it would stop the service here",
            f"first run: kage start {name} --node {cluster.me}",
        )
    with cluster.trial(keys) as (_, probe):
        result = asyncio.run(probe.run()) if probe else None
    if result is not None and result.health is not Health.OK:
        raise StepError(
            f"{result.why}; nothing was changed",
            f"correct --check or repair {unit}; the cluster would restart a service that fails its check",
        )


def _add_unit(cluster: Cluster, name: str, unit: str, new_tables: str) -> None:
    if was_enabled := host.starts_at_boot(unit):
        host.disable(unit)
    try:
        cluster.add(new_tables)
    except RejectedError:
        if was_enabled:
            host.systemctl("enable", "--", unit)
        raise
    cluster.await_in_service(name)


def _add_standbys(cluster: Cluster, name: str, nodes: list[str]) -> None:
    cluster.await_in_service(name)
    cluster.change(lambda text: with_nodes(text, name, nodes))


def _describe_data(cluster: Cluster, name: str, unit: str) -> str:
    mounts = [str(resource.get("mount_point")) for _, _, resource in cluster.resources("filesystem", of=name)]
    if mounts:
        return f"only the files in {' and '.join(mounts)} move with {unit}. Its other data is not replicated."
    return f"the data of {unit} is not replicated. After a failover, it uses the other node's own files."
