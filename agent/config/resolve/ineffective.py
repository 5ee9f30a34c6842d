"""Finds load balancer settings that are valid but have no effect in combination with the others.

An existing file must keep loading, so these settings cause warnings instead of errors.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from agent.config.model import ResourceSetup
from agent.config.resolve.managed_pools import BALANCER_KEYS
from agent.config.resolve.pool_references import is_managed
from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.schema.rules import Rule, read_rules
from agent.config.toml.positions import KeyPath, show_key
from agent.config.toml.reader import Table
from agent.config.toml.values import Problems
from agent.core.ids import Tag

_Reasons = Iterator[tuple[str, str]]  # Keys, each with the reason why it would have no effect.
_Balancers = Sequence[tuple[Tag, Any]]  # The tag and the parameters of each load balancer on each node.
_BACKEND_STATUSES = {"401", "404", "407", "410", "429"}  # HAProxy has no error of its own with these.
_IS_TCP = 'the pool has protocol = "tcp". Remove the key.'


def notes(document: Table, resources: Mapping[Tag, ResourceSetup], problems: Problems) -> Iterator[str]:
    """Yield a warning, with its line, for each load balancer setting of a valid file that has no effect."""
    balancers = [
        (tag, parameters)
        for tag, setup in resources.items()
        for parameters in setup.parameters.values()
        if isinstance(getattr(parameters, "pool", None), Pool)
    ]
    found = [*_resources(document, resources), *_pools(document, balancers), *_shared_backends(balancers)]
    for rule in filter(None, read_rules(document, problems).values()):
        found += [(("rule", rule.name), text) for text in _rule(rule, balancers)]
    if not any(parameters.pool.classes for _, parameters in balancers):
        text = "has no effect, because no load balancer serves an HTTP pool. Remove the table."
        found += [(("class", name), text) for name in document.get("class", ())]
    for where, text in dict.fromkeys(found):
        yield f"line {problems.line_of(where)}: {show_key(problems.spelled(where))} {text}"


def unused_keys(kit: str, parameters: Any) -> set[str]:
    """Return the keys of a resource that have no effect on a node with these parameters."""
    return set(dict(_resource_keys(parameters))) if kit == "haproxy" else set()


def _written(where: KeyPath, table: Table, uses: Sequence[_Reasons]) -> Iterator[tuple[KeyPath, str]]:
    """Yield the keys of `table` that have no effect in any of the table's `uses`."""
    reasons = [dict(use) for use in uses]
    for key in table if reasons else ():
        if all(key in by_key for by_key in reasons):
            yield (*where, key), f"has no effect, because {reasons[0][key]}"


def _resources(document: Table, resources: Mapping[Tag, ResourceSetup]) -> Iterator[tuple[KeyPath, str]]:
    for name, hierarchy in document.get("hierarchy", {}).items():
        for tag, table in hierarchy.get("resource", {}).items():
            if resources[tag].kit == "haproxy":
                where, by_node = ("hierarchy", name, "resource", tag), resources[tag].parameters
                yield from _written(where, table, list(map(_resource_keys, by_node.values())))
                for node, overrides in table.get("node", {}).items():
                    yield from _written((*where, "node", node), overrides, [_resource_keys(by_node[node])])


def _resource_keys(parameters: Any) -> _Reasons:
    if parameters.pool.settings.protocol != "http":
        yield "http2", _IS_TCP
    if all(endpoint.port == 80 for endpoint in parameters.listen):
        yield "certificates", "port 80 never uses TLS. Add a port such as 443 to listen."
    if parameters.access_log == "off":
        yield "access_log_to", 'access_log is "off". Remove one of the two keys.'
    if parameters.pool.settings.forward != "proxy":
        for key in ("access_log", "access_log_to", "http2", "move_drain_timeout", "move_pause_timeout"):
            yield key, "HAProxy does not see forwarded connections. Remove the key."
    if parameters.self_balancing:
        for key in ("move_drain_timeout", "move_pause_timeout"):
            yield key, "connections survive a move with self_balancing. Remove the key."
    if not parameters.has_peers:
        yield "peer_port", 'no pool has affinity = "passive" or "client". Remove the key.'


def _pools(document: Table, balancers: _Balancers) -> Iterator[tuple[KeyPath, str]]:
    for name, table in document.get("pool", {}).items():
        where = ("pool", name)
        uses = [
            (pool, parameters)
            for _, parameters in balancers
            for pool in parameters.pool.with_others
            if pool.name == name
        ]
        if not uses:
            text = "has no effect, because no load balancer serves the pool. Name the pool in one."
            keys = [(*where, key) for key in BALANCER_KEYS if key in table]
            yield from ((path, text) for path in (keys if is_managed(table) else [where]))
            continue
        yield from _written(where, table, [_pool_keys(pool, parameters.pool) for pool, parameters in uses])
        settings = uses[0][0].settings
        if settings.balance == "first-alive" and any(member.weight > 1 for member in settings.each_member()):
            yield (*where, "members"), 'has weights, which balance = "first-alive" does not use. Remove them.'
        for text in _error_pages(settings, [parameters for _, parameters in uses]):
            yield (*where, "error_pages"), text


def _shared_backends(balancers: _Balancers) -> Iterator[tuple[KeyPath, str]]:
    """Yield a warning for each `nat` pool whose backends hold its virtual address for a `direct` pool."""
    pairs = [
        (
            parameters.pool,
            {(endpoint.host, member.at.host) for endpoint in parameters.listen for member in members},
        )
        for _, parameters in balancers
        if parameters.pool.settings.forward != "proxy" and (members := parameters.pool.settings.each_member())
    ]
    held = {pair for pool, found in pairs if pool.settings.forward == "direct" for pair in found}
    for pool, found in pairs:
        if pool.settings.forward == "nat" and (shared := found & held):
            address, backend = min(shared)
            text = f'cannot reach {backend}, which holds {address} for a pool with forward = "direct".'
            yield ("pool", pool.name, "forward"), f"{text} Use one mode for both pools, or two addresses."


def _pool_keys(pool: Pool, main: Pool) -> _Reasons:
    settings = pool.settings
    if settings.checks_by != "http":
        yield "check_path", f'the health check is "{settings.checks_by}". Set check = "http".'
    if settings.affinity is None:
        yield "drain_session_timeout", "a pool without affinity has no sessions. Use drain_request_timeout."
    if pool is not main:
        yield (
            "keep_alive_timeout",
            f"the value of the load balancer's own pool applies. Set it in {main.name}.",
        )
    if not pool.classes:
        yield "guarantee", "the file has no request classes. Add a [class.NAME] table."
    if settings.requests_at_once is None:
        # The queue timeout is also the default response time goal of request classes.
        for key in ("queue_most", "guarantee", *(() if pool.classes else ("queue_within",))):
            yield key, "the pool has no queue. Set max_concurrent_requests."
        if settings.balance == "first-alive":
            yield "slow_start", 'balance = "first-alive" sends all requests to one backend. Remove the key.'
    if settings.protocol != "http":
        for key in ("queue_most", "guarantee", "keep_alive_timeout", "http_version"):
            yield key, _IS_TCP


def _error_pages(settings: PoolTable, balancers: Sequence[Any]) -> Iterator[str]:
    statuses = [entry.split()[0] for entry in settings.error_pages]
    responses = {rule.settings.answer for parameters in balancers for rule in parameters.pool.rules}
    may_serve_any = settings.replace_errors or any(parameters.raw for parameters in balancers)
    for status in statuses:
        start = f"has a page for {status} that is never served, because"
        if statuses.count(status) > 1:
            yield f"{start} a later entry has the same status. Remove one of them."
        elif status == "503" and settings.sorry_page is not None:
            yield f"{start} sorry_page takes precedence. Remove one of them."
        elif status in _BACKEND_STATUSES and not may_serve_any and f"status {status}" not in responses:
            yield f"{start} only backends return that status. Set replace_errors = true."


def _rule(rule: Rule, balancers: _Balancers) -> Iterator[str]:
    settings = rule.settings
    if not balancers:
        yield "has no effect, because the file has no load balancer. Remove the table."
    is_used = any(rule in parameters.pool.rules for _, parameters in balancers)
    for tag, parameters in balancers:
        if rule in parameters.pool.rules or tag not in (settings.balancers or (tag,)):
            continue
        start = f"has no effect on {tag}, because"
        if feature := settings.http_feature or (settings.pool and f"the pool {settings.pool}"):
            if settings.balancers or not is_used:
                yield f"{start} {feature} requires HTTP, which {tag} does not use. Change or remove the rule."
        else:
            yield (
                f"{start} a TCP load balancer uses only the rules that name it. List the load balancers that "
                "should use the rule in balancers."
            )
