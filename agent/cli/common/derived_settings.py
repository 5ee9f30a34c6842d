"""Finds the settings that release 0.8.0 derives and 0.7.0 does not, for `kage upgrade --plan`."""

import json
from collections.abc import Iterator
from pathlib import Path

from agent.config.definition import read_definition
from agent.config.local_node import local_node
from agent.config.model import Config
from agent.config.toml.durations import format_duration
from agent.config.toml.positions import show_key
from agent.core.ids import NodeId, Tag
from agent.core.model import Hierarchy
from agent.executor.starts.start_guards import ManagedUnit, list_managed_units
from agent.guided.steps import StepError
from agent.protect.standbys.compared import compare_entries
from agent.readiness.comparison.compared_list import ComparedList
from agent.readiness.comparison.scope import Scope, selects
from recovery_kits.contract import Finding

DERIVING_RELEASE = (0, 8, 0)


def describe_new_defaults(config: Config) -> Iterator[Finding]:
    """Yield the order, guards, grace periods and compared files that an upgrade from 0.7.0 adds."""
    for spec in config.cluster.hierarchies:
        if orders := [
            f"{item.tag} after {' and '.join(item.starts_after)}"
            for item in spec.resources
            if item.starts_after
        ]:
            yield Finding(
                f"from its next start or recovery, {spec.name} will start {', '.join(orders)}",
                "if a filesystem needs one of these applications first, list that in its `depends_on`",
                note=True,
            )
        if units := dict.fromkeys(unit.name for unit in _find_default_guards(config, spec)):
            yield Finding(
                f"{spec.name} will get a start guard for {', '.join(units)}. A standby can then start "
                "neither these units nor the services that they trigger or group. Nothing is restarted",
                "set `guard = false` for a unit that a standby must be able to start",
                note=True,
            )
        for tag, grace in _find_default_graces(config, spec).items():
            yield Finding(
                f"the NFS grace period of {tag} will be {grace} instead of 15s, from its next start. After "
                "a takeover, new opens wait that long if a client does not return",
                'to keep the short period, with which late clients lose writes, set `grace = "15s"`',
                note=True,
            )
        try:
            node, entries = _find_default_entries(config, spec)
        except LookupError as error:
            yield Finding(f"the settings of {spec.name} will be compared", str(error), note=True)
            continue
        if entries:
            yield Finding(
                f"a standby of {spec.name} will be `not ready` if it differs in {', '.join(entries)}, "
                f"which the units on {node} declare",
                f"run `kage ready {spec.name} --diff`, and then --copy each file, or --accept one that is "
                "specific to its node",
                note=True,
            )


def list_keys_for_downgrade(config: Config) -> Iterator[str]:
    """Yield each setting that the file must state, so that release 0.7.0 protects the services as well."""
    for spec in config.cluster.hierarchies:
        keys = {unit.tag: "guard = true" for unit in _find_default_guards(config, spec)}
        keys |= {tag: f'grace = "{grace}"' for tag, grace in _find_default_graces(config, spec).items()}
        orders = [
            (item.tag, f"depends_on = {json.dumps(item.predecessors)}")
            for item in spec.resources
            if item.starts_after
        ]
        for tag, key in (*orders, *keys.items()):
            yield f"{key} in [{show_key(('hierarchy', spec.name, 'resource', tag))}]"
        table = f"[{show_key(('hierarchy', spec.name))}]"
        try:
            node, entries = _find_default_entries(config, spec)
        except LookupError as error:
            yield f"the units' files to `compare` in {table}; {error}"
            continue
        if entries:
            listed = json.dumps([*map(str, config.compare.get(spec.name, ())), *entries], ensure_ascii=False)
            yield f"compare = {listed} in {table}, as the units on {node} declare"


def _find_units(config: Config, spec: Hierarchy) -> list[ManagedUnit]:
    tags = {resource.tag for resource in spec.resources}
    return [unit for unit in list_managed_units(config) if unit.tag in tags]


def _find_omissions(config: Config, spec: Hierarchy, *, kit: str, key: str) -> list[tuple[Tag, NodeId]]:
    """Return the resources of `kit`, each with the nodes for which the file does not set `key`."""
    tables = read_definition(config.text, spec.name).resources
    return [
        (Tag(tag), node)
        for tag, table in tables.items()
        if table["kit"] == kit and key not in table
        for node in spec.nodes
        if key not in table.get("node", {}).get(node, {})
    ]


def _find_default_guards(config: Config, spec: Hierarchy) -> list[ManagedUnit]:
    omitted = _find_omissions(config, spec, kit="systemd", key="guard")
    return [
        unit for unit in _find_units(config, spec) if unit.is_guarded and (unit.tag, unit.node) in omitted
    ]


def _find_default_graces(config: Config, spec: Hierarchy) -> dict[Tag, str]:
    return {
        tag: format_duration(config.resources[tag].parameters[node].grace_ms)
        for tag, node in _find_omissions(config, spec, kit="nfs", key="grace")
    }


def _find_default_entries(config: Config, spec: Hierarchy) -> tuple[NodeId | None, list[str]]:
    """Return this node, and the entries that its units declare and that the file does not mention.

    Raise LookupError with a remedy if this host cannot determine them.
    """
    node = local_node(config, None)
    units = _find_units(config, spec)
    if not units or len(spec.nodes) < 2:
        return node, []
    remedy = f"to list the files, run this command as root on {' or '.join(spec.nodes)}"
    if node is None or node not in spec.nodes:
        raise LookupError(remedy)
    setups = [setup for setup in config.resources.values() if setup.kit == "filesystem"]
    moving: list[Path] = [setup.parameters[node].mount_point for setup in setups if node in setup.parameters]
    try:
        declared = compare_entries([unit.name for unit in units if unit.node == node], moving)
    except StepError as error:
        raise LookupError(f"{remedy} ({error})") from error
    listed = ComparedList(config.compare.get(spec.name, ()), config.uses.get(spec.name, ())).paths()
    scope = Scope(config.may_differ.get(spec.name, ()))
    return node, [entry for entry in declared if not (selects(listed, entry) or scope.accepts(entry))]
