"""Reading of the [pool.NAME] tables for load balancers, and resolution of references to pools by name."""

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
    """Read every [pool.NAME] table, and attach the rules, request classes and other pools that it may use.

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
        is_http = settings.protocol == "http"
        return Pool(name, settings, classes=classes if is_http else (), is_placed=name in managed)

    pools = {name: pool(name, pool_table) for name, pool_table in tables.items()}
    valid = [parsed for parsed in pools.values() if isinstance(parsed, Pool)]
    targets = [_target(rule, pools, problems) for rule in rules]
    targets += [_fallback(parsed, pools, problems) for parsed in valid]
    by_name = {target.name: target for target in targets if target}
    return pools | {parsed.name: _with_others(parsed, rules, by_name) for parsed in valid}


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


def _for_balancer(pool: Pool | None, tag: str, problems: Problems) -> Pool | None:
    """Return `pool` with only the rules that the load balancer `tag` uses, and the pools that it reaches."""
    if pool is None:
        return None
    pool = replace(pool, rules=tuple(rule for rule in pool.rules if _applies(rule, pool, tag, problems)))
    reached = {served.name for chain in pool.fallback_chains() for served in chain}
    return replace(pool, others=tuple(other for other in pool.others if other.name in reached))


def _applies(rule: Rule, pool: Pool, tag: str, problems: Problems) -> bool:
    """Return whether the load balancer `tag` uses a rule. `ineffective` warns of those that it cannot use.

    A TCP load balancer must be named, so that a rule that closes a web site does not also close its database.
    """
    settings, protocol = rule.settings, pool.settings.protocol
    target = next((served for served in pool.with_others if served.name == settings.pool), pool)
    if protocol != "http":
        return (
            tag in settings.balancers and not settings.http_feature and target.settings.protocol == protocol
        )
    if tag in settings.balancers and target.settings.protocol != protocol:
        _report_protocol(rule, target, problems)
    return tag in (settings.balancers or (tag,))


def _target(rule: Rule, pools: Pools, problems: Problems) -> Pool | None:
    """Return the pool to which a rule sends clients, or None if it names no pool that it can use."""
    settings, where = rule.settings, ("rule", rule.name, "answer")
    pool = _find_pool(settings.pool, where, pools, problems) if settings.pool else None
    if pool and pool.settings.protocol != "http" and (settings.http_feature or not settings.balancers):
        _report_protocol(rule, pool, problems)
        return None
    return pool


def _report_protocol(rule: Rule, target: Pool, problems: Problems) -> None:
    problems.add(
        ("rule", rule.name, "answer"),
        f"pool {show(target.name)} has protocol = {show(target.settings.protocol)}, but a rule can send "
        "requests only to an HTTP pool. To route connections, list only TCP load balancers in balancers, and "
        "use no HTTP condition.",
    )


def _fallback(pool: Pool, pools: Pools, problems: Problems) -> Pool | None:
    """Return the fallback pool of `pool`, or None if it has no valid one."""
    name, where = pool.settings.fallback, ("pool", pool.name, "fallback")
    fallback = None if name is None else _find_pool(name, where, pools, problems)
    if fallback is pool:
        problems.add(where, "a pool cannot be its own fallback. Name another pool.")
    elif fallback is not None and fallback.settings.protocol != pool.settings.protocol:
        problems.add(where, f"pool {show(name)} must also have protocol = {show(pool.settings.protocol)}")
    else:
        return fallback
    return None


def _with_others(pool: Pool, rules: tuple[Rule, ...], targets: Mapping[str, Pool]) -> Pool:
    others = tuple(target for name, target in targets.items() if name != pool.name)
    return replace(pool, rules=rules, others=others)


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
        key: _for_balancer(_find_pool(table[key], (*where, key), pools, problems), tag, problems)
        for key in keys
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
