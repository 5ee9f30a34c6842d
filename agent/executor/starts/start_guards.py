"""Relates the resources of a configuration to their units' start guards, which outlive them."""

from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from agent.config.model import Config
from agent.core.ids import NodeId, Tag
from recovery_kits.registry import kits
from recovery_kits.sdk.units import RunsUnit
from recovery_kits.systemd.guard import describe_removal


class ManagedUnit(NamedTuple):
    """The systemd unit that a resource runs on one node."""

    name: str
    tag: Tag
    node: NodeId
    is_guarded: bool


def list_managed_units(config: Config) -> list[ManagedUnit]:
    """Return the units of all resources on all nodes. The unit of a database always has a guard."""
    return [
        ManagedUnit(unit, tag, node, getattr(parameters, "guard", True))
        for tag, setup in config.resources.items()
        if issubclass(kits()[setup.kit], RunsUnit)
        for node, parameters in setup.parameters.items()
        if (unit := getattr(parameters, "unit", None))
    ]


def list_guard_removals(config: Config) -> dict[str, dict[str, str]]:
    """Return, by tag and unit, the shell command that removes each start guard."""
    removals = defaultdict[str, dict[str, str]](dict)
    for unit in list_managed_units(config):
        if unit.is_guarded:
            removals[unit.tag][unit.name] = describe_removal(unit.name)
    return dict(removals)


def describe_abandoned_guards(before: Config, after: Config) -> Iterator[str]:
    """Yield a warning for each guard that a configuration change leaves on a node without a resource."""
    managed = {(unit.name, unit.node) for unit in list_managed_units(after)}
    nodes_by_unit = defaultdict[str, list[str]](list)
    for unit in list_managed_units(before):
        if unit.is_guarded and (unit.name, unit.node) not in managed:
            nodes_by_unit[unit.name].append(unit.node)
    for name, nodes in nodes_by_unit.items():
        problem, remedy = describe_abandoned_guard(name, ", ".join(nodes))
        yield f"{problem}; {remedy}"


def describe_abandoned_guard(unit: str, where: str) -> tuple[str, str]:
    """Return the problem and the remedy for a guard that has no resource on the hosts `where`."""
    return (
        f"the start guard of {unit} stays on {where} without a resource, so systemd skips every start there",
        f"on a host that may run the unit and has its current data, run: {describe_removal(unit)}",
    )
