"""Reads every [pool.NAME] for load balancers, and finds the pool that a resource or a rule names."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.schema.request_classes import read_classes
from agent.config.schema.rules import Rule, read_rules
from agent.config.tables import Name
from agent.config.toml.positions import Where
from agent.config.toml.reader import Parameter, Table, inner_table, read, subtables
from agent.config.toml.values import Problems, convert, did_you_mean, show

Pools = Mapping[str, Pool | str | None]  # by name; None: it was refused; a text: why no balancer can have it


def read_pools(document: Table, problems: Problems, placed: Collection[str] = ()) -> Pools:
    """Every [pool.NAME], with the rules and classes of the file where it speaks HTTP; `placed`: see Pool.

    A table that names the cluster's nodes yet has nobody for a balancer to ask: `instances.for_balancers`.
    """
    tables = subtables(document, "pool", "NAME", where=(), problems=problems)
    rules = tuple(filter(None, read_rules(document, problems).values()))
    classes = tuple(filter(None, read_classes(document, problems).values()))

    def pool(name: str, table: Table) -> Pool | str | None:
        convert(Name, name, ("pool", name), problems)
        if is_run_here(table):
            return None if "port" in table else "has no `port`, where its instances answer: write one there"
        settings = read(PoolTable, table, ("pool", name), problems)
        if settings is None:
            return None
        of_http = (rules, classes) if settings.protocol == "http" else ((), ())
        return Pool(name, settings, *of_http, is_placed=name in placed)

    pools = {name: pool(name, each) for name, each in tables.items()}
    targets = {each.name: each for rule in rules if (each := _target(rule, pools, problems))}
    return {name: _with_others(each, targets) for name, each in pools.items()}


def _target(rule: Rule, pools: Pools, problems: Problems) -> Pool | None:
    """The pool to which a rule sends requests, if it does."""
    where = ("rule", rule.name, "answer")
    found = _find(rule.settings.pool, where, pools, problems) if rule.settings.pool else None
    if found is not None and found.settings.protocol != "http":
        problems.add(where, f'pool {show(found.name)} has protocol = "tcp"; name one that speaks HTTP')
        return None
    return found


def _with_others(pool: Pool | str | None, targets: Mapping[str, Pool]) -> Pool | str | None:
    if not isinstance(pool, Pool) or not pool.rules:
        return pool
    others = (replace(each, rules=()) for name, each in targets.items() if name != pool.name)
    return replace(pool, others=tuple(others))


def is_run_here(table: Table) -> bool:
    """Does the cluster run this pool's instances, or is it meant to?"""
    return not table.keys().isdisjoint(("nodes", "resource"))


def put_in(
    table: Table,
    parameters: Mapping[str, Parameter],
    where: Where,
    *,
    pools: Pools,
    problems: Problems,
) -> Table:
    """A resource's table with each pool in the place of its name. One that was refused is None there."""
    keys = [key for key, each in parameters.items() if key in table and inner_table(each.hint) is Pool]
    found = {key: _find(table[key], (*where, key), pools, problems) for key in keys}
    for pool in filter(None, found.values()):
        _check_cookies(pool, problems)
    return {**table, **found}


def _check_cookies(pool: Pool, problems: Problems) -> None:
    """A balancer's own cookie is for all paths, so it would replace another pool's of that name."""
    first = dict[str, Pool]()
    for each in pool.with_others:
        cookie = pool.cookie_of(each)
        other = first.setdefault(cookie, each)
        if other is not each and "active" in {each.settings.affinity, other.settings.affinity}:
            problems.add(
                ("pool", each.name, "affinity_cookie"),
                f"pool {show(other.name)} has the cookie {show(cookie)} too, and one load balancer serves "
                "both, so clients would lose their member: give each pool a cookie of its own",
            )


def _find(name: Any, where: Where, pools: Pools, problems: Problems) -> Pool | None:
    if isinstance(name, str) and name in pools:
        if not isinstance(found := pools[name], str):
            return found
        problems.add(where, f"pool {show(name)} {found}")
        return None
    hint = did_you_mean(str(name), pools) or "; write a table [pool.NAME], and its name here"
    problems.add(where, f"no pool is called {show(name)}{hint}")
    return None
