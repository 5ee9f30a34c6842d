"""Reading of a resource's `health-check` table for each node, and validation of the address that it tests."""

from collections.abc import Collection, Iterable, Mapping
from ipaddress import IPv4Address, IPv6Address

from agent.config.schema.health_check import KEY, TRACK_KIT, HealthCheckTable
from agent.config.toml.positions import KeyPath
from agent.config.toml.reader import Table, parameters_of, read_known, reject_unknown, subtable
from agent.config.toml.values import Problems, show
from agent.core.ids import NodeId

HealthChecks = Mapping[NodeId, HealthCheckTable]


def read_health_checks(
    resource: Table,
    overrides: Mapping[str, Table],
    where: KeyPath,
    *,
    nodes: Iterable[NodeId],
    problems: Problems,
) -> HealthChecks:
    """Return the health check of a resource on each of `nodes`, or nothing if the resource has none.

    `overrides` holds the resource's `node.NODE` tables, whose `health-check` tables replace single keys.
    """
    if KEY not in resource:
        for name in (name for name, override in overrides.items() if KEY in override):
            problems.add(
                (*where, "node", name, KEY),
                f"the resource has no {KEY} table that this table could override. Add one for all nodes.",
            )
        return {}
    shared, checks = _table(resource, where, problems), dict[NodeId, HealthCheckTable]()
    for node in nodes:
        node_path = (*where, "node", node)
        own = _table(overrides.get(node, {}), node_path, problems)

        def locate(key: str, own: Table = own, node_path: KeyPath = node_path) -> KeyPath:
            return (*(node_path if key in own else where), KEY, key)

        if (check := read_known(HealthCheckTable, {**shared, **own}, locate, problems)) is not None:
            checks[node] = check
    return checks


def find_adaptive_checks(resource: Table, checks: HealthChecks) -> frozenset[NodeId]:
    """Return the nodes on which a resource, other than a `track`, has a network check without a `timeout`."""
    if resource.get("kit") == TRACK_KIT or _has_key(resource, KEY, "timeout"):
        return frozenset()
    return frozenset(
        node
        for node, check in checks.items()
        if not check.command and not _has_key(resource, "node", node, KEY, "timeout")
    )


def _has_key(value: object, key: str, *inner_keys: str) -> bool:
    return (
        isinstance(value, Mapping) and key in value and (not inner_keys or _has_key(value[key], *inner_keys))
    )


def check_virtual_addresses(
    checks: HealthChecks,
    where: KeyPath,
    *,
    providers: Mapping[IPv4Address | IPv6Address, str],
    available: Collection[str],
    problems: Problems,
) -> None:
    """Report a health check of a virtual address that is not on this node when the check has to pass.

    Such a check could never pass, or the node that has the address would answer it. `providers` maps each
    virtual address of the hierarchy to its resource, and `available` lists the resources that are in service
    whenever the check runs.
    """
    for address in {check.address for check in checks.values() if check.address is not None}:
        if (provider := providers.get(address)) is not None and provider not in available:
            alternative = f", or list {show(provider)} in depends_on" if available else ""
            problems.add(
                (*where, KEY, "address"),
                f"the check must pass before the resource {show(provider)} has added {address} to the node. "
                f"Check 127.0.0.1 or the node's own address instead{alternative}.",
            )


def _table(parent: Table, where: KeyPath, problems: Problems) -> Table:
    table = subtable(parent, KEY, where, problems=problems) or {}
    reject_unknown(table, parameters_of(HealthCheckTable), (*where, KEY), problems)
    return table
