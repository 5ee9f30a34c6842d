"""The tables of `cluster.toml`, and the dataclasses that declare their keys."""

import functools
from collections.abc import Iterator, Mapping
from typing import Any

from agent.config.model import AwsSetup, SelfFenceTable
from agent.config.resolve.managed_pools import InstancesTable
from agent.config.resolve.resources import Kits
from agent.config.schema import arbiter, health_check, notify
from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.schema.console import ConsoleTable, ConsoleUserTable
from agent.config.schema.fencing import ClusterLabsTarget, Ec2Target, FencingTable, LevelTable
from agent.config.schema.health import HealthTable
from agent.config.schema.request_classes import ClassTable
from agent.config.schema.rules import RuleTable
from agent.config.schema.watchdog import WatchdogSetup
from agent.config.tables import ClusterTable, HierarchyTable, PathTable, ReceiptTable, ResourceTable
from agent.config.toml.host_port import HostPort
from agent.config.toml.positions import KeyPath
from agent.config.toml.reader import Table, inner_table, parameters_of

Classes = tuple[Any, ...]  # The dataclasses that together declare the keys of one table.
DeclaredTable = tuple[KeyPath, dict[str, Any], Classes]

_ARBITER = (arbiter.ArbiterTable, *arbiter.KINDS.values())
# The tables other than those of resources, by their dotted path, in which "*" matches any name.
TABLES: Mapping[str, Classes] = {
    "cluster": (ClusterTable,),
    "comm_path.*": (PathTable,),
    "hierarchy.*": (HierarchyTable,),
    "pool.*": (PoolTable, InstancesTable),
    "health.*": (HealthTable,),
    "rule.*": (RuleTable,),
    "class.*": (ClassTable,),
    "aws": (AwsSetup,),
    "arbiter.former": _ARBITER,
    "arbiter": _ARBITER,
    "fencing.level.*.node.*": (LevelTable, Ec2Target, ClusterLabsTarget),
    "fencing.level.*": (LevelTable, Ec2Target, ClusterLabsTarget),
    "fencing": (FencingTable,),
    "watchdog": (WatchdogSetup,),
    "self_fence": (SelfFenceTable,),
    "notify.*": (notify.NotifyTable, *notify.KINDS.values()),
    "console.user.*": (ConsoleUserTable,),
    "console": (ConsoleTable,),
    "unprotected.*": (ReceiptTable,),
}


def walk_tables(document: Table, kits: Kits, *, nested: bool = True) -> Iterator[DeclaredTable]:
    """Yield each table of a document, which may be invalid, with its path and its classes.

    With `nested`, this includes a table that is the value of a field, such as `limits`. It is looked up under
    its original key after its parent has been yielded, so the caller can first convert the parent's aliases.
    """
    for section in _sections(document, kits):
        yield from _with_nested(*section) if nested else [section]


def _sections(document: Table, kits: Kits) -> Iterator[DeclaredTable]:
    for pattern, classes in TABLES.items():
        for where, table in find_tables(document, pattern):
            yield where, table, classes
    for pattern in ("hierarchy.*.resource.*", "pool.*.resource.*"):
        for where, resource in find_tables(document, pattern):
            kit = kits.get(str(resource.get("kit")))
            for path, table in ((where, resource), *find_tables(resource, "node.*", where)):
                yield path, table, (ResourceTable, kit.Parameters) if kit else (ResourceTable,)
                for check in find_tables(table, health_check.KEY, path):
                    yield *check, (health_check.HealthCheckTable,)


def _with_nested(where: KeyPath, table: dict[str, Any], classes: Classes) -> Iterator[DeclaredTable]:
    yield where, table, classes
    for key, cls in _nested_classes(classes).items():
        if isinstance(inner := table.get(key), dict):
            yield from _with_nested((*where, key), inner, (cls,))


@functools.cache
def _nested_classes(classes: Classes) -> Mapping[str, type[Any]]:
    return {
        key: inner
        for cls in classes
        for key, parameter in parameters_of(cls).items()
        # The file has a string in place of a pool or an address.
        if (inner := inner_table(parameter.hint)) is not None and inner not in (Pool, HostPort)
    }


def find_tables(table: Table, pattern: str, where: KeyPath = ()) -> Iterator[tuple[KeyPath, dict[str, Any]]]:
    """Yield the tables below `table` that match a dotted pattern, in which "*" matches any key."""
    first, _, rest = pattern.partition(".")
    for key in table if first == "*" else [first]:
        if isinstance(inner := table.get(key), dict):
            yield from find_tables(inner, rest, (*where, key)) if rest else [((*where, key), inner)]
