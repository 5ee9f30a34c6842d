"""Reading of the [pool.NAME] tables for load balancers, and resolution of references to pools by name."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.schema.request_classes import read_classes
from agent.config.schema.rules import Rule, read_rules
from agent.config.tables import Name
from agent.config.toml.positions import KeyPath
from agent.config.toml.reader import Parameter, Table, inner_table, read, subtables
from agent.config.toml.values import Problems, convert, did_you_mean, show

# Indexed by name. None marks an invalid pool. A string is the reason why a load balancer cannot use the pool.
Pools = Mapping[str, Pool | str | None]


def read_pools(document: Table, problems: Problems, managed: Collection[str] = ()) -> Pools:
    """Read every [pool.NAME] table, and attach the file's rules and request classes to the HTTP pools.

    `managed` lists the names of the managed pools. `managed_pools.with_pool_backends` must already have
    rewritten their tables as lists of backends. A table that still has `nodes` or `resource` has no known
    backends, so a load balancer cannot use it.
    """
    tables = subtables(document, "pool", "NAME", where=(), problems=problems)
    rules = tuple(filter(None, read_rules(document, problems).values()))
    _check_balancers(rules, document, problems)
    classes = tuple(filter(None, read_classes(document, problems).values()))

    def pool(name: str, table: Table) -> Pool | str | None:
        convert(Name, name, ("pool", name), problems)
        if is_managed(table):
            return (
                None
                if "port" in table
                else "has no `port`, so a load balancer cannot reach its instances. Set `port` in the pool."
            )
        settings = read(PoolTable, table, ("pool", name), problems)
        if settings is None:
            return None
        http_settings = (rules, classes) if settings.protocol == "http" else ((), ())
        return Pool(name, settings, *http_settings, is_placed=name in managed)

    pools = {name: pool(name, pool_table) for name, pool_table in tables.items()}
    targets = {target.name: target for rule in rules if (target := _target(rule, pools, problems))}
    return {name: _with_others(parsed, targets) for name, parsed in pools.items()}


def _check_balancers(rules: Collection[Rule], document: Table, problems: Problems) -> None:
    """Report each tag in a rule's `balancers` that is not a resource with a pool."""
    tags = [
        tag
        for hierarchy in _named(document, "hierarchy").values()
        for tag, resource in _named(hierarchy, "resource").items()
        if any("pool" in table for table in (resource, *_named(resource, "node").values()))
    ]
    for rule in rules:
        for tag in rule.settings.balancers:
            if tag not in tags:
                hint = did_you_mean(tag, tags) or '; use the tag of a resource with kit = "haproxy"'
                problems.add(("rule", rule.name, "balancers"), f"unknown load balancer {show(tag)}{hint}")


def _named(table: Table, key: str) -> Mapping[str, Table]:
    """Return the tables [KEY.NAME] by name. Malformed ones are omitted, because their reader reports them."""
    return subtables(table, key, "NAME", where=(), problems=Problems({}))


def _for_balancer(pool: Pool | None, tag: str) -> Pool | None:
    """Return `pool` with only the rules that the load balancer `tag` uses, and the pools that they select."""
    if pool is None:
        return None
    rules = tuple(rule for rule in pool.rules if tag in (rule.settings.balancers or (tag,)))
    selected = {rule.settings.pool for rule in rules}
    return replace(pool, rules=rules, others=tuple(other for other in pool.others if other.name in selected))


def _target(rule: Rule, pools: Pools, problems: Problems) -> Pool | None:
    """Return the pool to which a rule sends requests, or None if it names no valid HTTP pool."""
    where = ("rule", rule.name, "answer")
    pool = _find_pool(rule.settings.pool, where, pools, problems) if rule.settings.pool else None
    if pool is not None and pool.settings.protocol != "http":
        problems.add(
            where,
            f'pool {show(pool.name)} has protocol = "tcp", but a rule can send requests only to an HTTP pool',
        )
        return None
    return pool


def _with_others(pool: Pool | str | None, targets: Mapping[str, Pool]) -> Pool | str | None:
    if not isinstance(pool, Pool) or not pool.rules:
        return pool
    others = (replace(target, rules=()) for name, target in targets.items() if name != pool.name)
    return replace(pool, others=tuple(others))


def is_managed(table: Table) -> bool:
    """Return whether a [pool.NAME] table declares a managed pool, that is, has `nodes` or `resource`."""
    return not table.keys().isdisjoint(("nodes", "resource"))


def resolve_pool_references(
    table: Table,
    parameters: Mapping[str, Parameter],
    where: KeyPath,
    *,
    tag: str = "",
    pools: Pools,
    problems: Problems,
) -> Table:
    """Return a copy of a resource's table in which each pool name is replaced by its `Pool`.

    `tag` is the resource's tag, which selects the rules.
    A reference to an unknown or invalid pool becomes None.
    """
    keys = [
        key for key, parameter in parameters.items() if key in table and inner_table(parameter.hint) is Pool
    ]
    resolved = {
        key: _for_balancer(_find_pool(table[key], (*where, key), pools, problems), tag) for key in keys
    }
    for pool in filter(None, resolved.values()):
        _check_cookies(pool, problems)
    return {**table, **resolved}


def _check_cookies(pool: Pool, problems: Problems) -> None:
    """Report pools behind one load balancer whose affinity cookies have the same name.

    A cookie that the load balancer sets (`affinity = "active"`) applies to all paths, so it would overwrite
    the cookie of the other pool.
    """
    first = dict[str, Pool]()
    for served in pool.with_others:
        cookie = pool.cookie_of(served)
        other = first.setdefault(cookie, served)
        if other is not served and "active" in {served.settings.affinity, other.settings.affinity}:
            problems.add(
                ("pool", served.name, "affinity_cookie"),
                f"pool {show(other.name)} also uses the cookie {show(cookie)}, and the same load balancer "
                "serves both pools, so clients would lose their session affinity. Give each pool its own "
                "affinity_cookie.",
            )


def _find_pool(name: Any, where: KeyPath, pools: Pools, problems: Problems) -> Pool | None:
    if isinstance(name, str) and name in pools:
        if not isinstance(found := pools[name], str):
            return found
        problems.add(where, f"pool {show(name)} {found}")
        return None
    hint = did_you_mean(str(name), pools) or "; define it in a [pool.NAME] table"
    problems.add(where, f"unknown pool {show(name)}{hint}")
    return None
