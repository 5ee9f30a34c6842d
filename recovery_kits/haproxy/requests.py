"""Generates the HAProxy directives that apply rules, request classes and queueing to HTTP requests.

Invariant: the request counter of a class includes every request of that class, even one that gets no
response.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from agent.config.schema.balancer_pools import Pool
from agent.config.schema.rules import Rule
from recovery_kits.haproxy.quoting import quoted

UNCLASSIFIED = "-"  # The class of requests that match no class. No configured class can have this name.
_LOWEST_PRIORITY = 8  # The priority of requests that match no class.
_MAX_DEADLINE_MS = 260_000  # HAProxy orders queued requests correctly only within about twice this time span.
_SORRY = "return status 503 default-errorfiles"
_REFUSE = f"http-request {_SORRY}"


def counter_section(pool: Pool) -> Iterator[str]:
    """Yield the HAProxy section whose stick table counts total, rejected and on-time requests per class."""
    if pool.classes:
        yield f"backend {counter_table_name(pool)}"
        yield "    stick-table type string len 64 size 1k store gpc(3)"


def counter_table_name(pool: Pool) -> str:
    """Return the name of the stick table with a pool's request class counters. No pool can have this name."""
    return f"{pool.name}:classes"


def routing_directives(pool: Pool, rules_map: Path) -> Iterator[str]:
    """Yield the frontend directives for a pool's rules.

    The first enabled rule that matches a request either responds to it or selects the pool that serves it.
    """
    unless_routed = ""
    for rule in pool.rules:
        *conditions, action = _rule(rule, pool, rules_map)
        yield from (*conditions, action + unless_routed)
        if rule.settings.pool:
            unless_routed = " !{ var(txn.pool) -m found }"


def admission_directives(pool: Pool) -> Iterator[str]:
    """Yield the directives for a pool's `backend` section that classify, queue and reject requests."""
    if pool.classes:
        yield from _classify(pool)
    if pool.settings.requests_at_once is not None and pool.settings.protocol == "http":
        yield from _queue(pool)


def _rule(rule: Rule, pool: Pool, rules_map: Path) -> Iterator[str]:
    """Yield the ACLs for a rule's conditions, followed by the `http-request` directive for its response."""
    settings = rule.settings
    conditions = {
        "paths": [_path_condition(path) for path in settings.paths],
        "hosts": [f"req.hdr(host),host_only -i {host}" for host in settings.hosts],
        "methods": [f"method {method}" for method in settings.methods],
        "clients": [f"src {network}" for network in settings.clients],
        "busy": [] if settings.busy_above is None else [f"be_conn({pool.name}) gt {settings.busy_above}"],
    }
    for key, tests in conditions.items():
        for test in tests:
            yield f"acl {rule.name}:{key} {test}"  # HAProxy combines ACLs of the same name with OR.
    kind, _, value = settings.answer.partition(" ")
    has_page = kind == "status" and int(value) in pool.settings.each_error_page()
    action = {
        "sorry": _SORRY,
        "status": f"return status {value}{' default-errorfiles' if has_page else ''}",
        "pool": f"set-var(txn.pool) str({value})",
        "redirect": f"redirect location {quoted(value.replace('%', '%%'))}",
    }[kind]
    acl_names = " ".join(f"{rule.name}:{key}" for key, tests in conditions.items() if tests)
    yield f"http-request {action} if {{ str({rule.name}),map({rules_map},off) on }} {acl_names}".rstrip()


def _path_condition(pattern: str) -> str:
    return f"path -m beg {quoted(pattern[:-1])}" if pattern.endswith("*") else f"path {quoted(pattern)}"


def _classify(pool: Pool) -> Iterator[str]:
    """Yield the directives that assign each request its class, priority and deadline, and count it.

    The priority (`txn.turn`) ranges from 0, which is served first, to 8, which is served last.
    """
    queue_timeout_ms = pool.settings.queue_within_ms
    yield "http-request set-var(txn.begun) date(0,ms)"
    yield f"http-request set-var(txn.class) str({UNCLASSIFIED})"
    yield f"http-request set-var(txn.turn) int({_LOWEST_PRIORITY})"
    yield f"http-request set-var(txn.due) int({min(queue_timeout_ms, _MAX_DEADLINE_MS)})"
    # The last match overwrites the others, so the first class wins.
    for request_class in reversed(pool.classes):
        for path in request_class.settings.paths:
            yield f"acl class:{request_class.name} {_path_condition(path)}"
        due_ms = min(request_class.settings.goal_ms or queue_timeout_ms, _MAX_DEADLINE_MS)
        for variable, value in (
            ("class", f"str({request_class.name})"),
            ("turn", f"int({request_class.settings.importance})"),
            ("due", f"int({due_ms})"),
        ):
            yield f"http-request set-var(txn.{variable}) {value} if class:{request_class.name}"
    yield f"http-request track-sc0 var(txn.class) table {counter_table_name(pool)}"
    yield "http-request sc-inc-gpc(0,0)"
    yield "http-response set-var(txn.late) date(0,ms),sub(txn.begun),sub(txn.due)"
    yield "http-response sc-inc-gpc(2,0) if { var(txn.late) -m int le 0 }"


def _queue(pool: Pool) -> Iterator[str]:
    """Yield the directives that order the queue by priority and reject requests when it is too full.

    With request classes, each priority level gives up one eighth of the queue, so the least important
    requests are rejected first.
    """
    settings = pool.settings
    if not pool.classes:
        yield f"{_REFUSE} if {{ queue({pool.name}) ge {settings.queue_most} }}"
        return
    yield f"http-request set-var(txn.turn) int(0) if {{ rand(100) lt {settings.guarantee} }}"
    fill = f"queue({pool.name}),mul({_LOWEST_PRIORITY}),div({settings.queue_most}),add(txn.turn)"
    yield f"http-request set-var(txn.fill) {fill}"
    full = f"{{ var(txn.fill) -m int gt {_LOWEST_PRIORITY} }}"
    yield f"http-request sc-inc-gpc(1,0) if {full}"
    yield f"{_REFUSE} if {full}"
    yield "http-request set-priority-class var(txn.turn)"
    yield "http-request set-priority-offset var(txn.due)"
