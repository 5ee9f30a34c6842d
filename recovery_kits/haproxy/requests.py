"""What HAProxy does with a request before a member gets it: rules, classes, the queue. Pure.

Keeps: what is counted of a class is every request of it, answered or not.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from agent.config.schema.balancer_pools import Pool
from agent.config.schema.rules import Rule
from recovery_kits.haproxy.quoting import quoted

UNCLASSED = "-"  # the class of all others; no name in the file can be this
_LAST_TURN = 8  # of those
_LATEST_MS = 260_000  # HAProxy tells the order of requests that are due within twice as long
_SORRY = "return status 503 default-errorfiles"
_REFUSE = f"http-request {_SORRY}"


def table(pool: Pool) -> Iterator[str]:
    """A section that counts by class: requests, those refused, those answered in time."""
    if pool.classes:
        yield f"backend {counts_of(pool)}"
        yield "    stick-table type string len 64 size 1k store gpc(3)"


def counts_of(pool: Pool) -> str:
    """The name of that section; no pool can have it."""
    return f"{pool.name}:classes"


def route(pool: Pool, switches: Path) -> Iterator[str]:
    """In the frontend: the first rule that fits answers a request, or chooses its pool."""
    unless_routed = ""
    for rule in pool.rules:
        *conditions, action = _rule(rule, pool, switches)
        yield from (*conditions, action + unless_routed)
        if rule.settings.pool:
            unless_routed = " !{ var(txn.pool) -m found }"


def admit(pool: Pool) -> Iterator[str]:
    """In a pool's backend: a request's class, and its place in the queue."""
    if pool.classes:
        yield from _classify(pool)
    if pool.settings.requests_at_once is not None and pool.settings.protocol == "http":
        yield from _queue(pool)


def _rule(rule: Rule, pool: Pool, switches: Path) -> Iterator[str]:
    given = rule.settings
    lines = {
        "paths": [_path(each) for each in given.paths],
        "hosts": [f"req.hdr(host),host_only -i {each}" for each in given.hosts],
        "methods": [f"method {each}" for each in given.methods],
        "clients": [f"src {each}" for each in given.clients],
        "busy": [] if given.busy_above is None else [f"be_conn({pool.name}) gt {given.busy_above}"],
    }
    for what, tests in lines.items():
        for test in tests:
            yield f"acl {rule.name}:{what} {test}"  # those of one name are joined by "or"
    word, _, value = given.answer.partition(" ")
    has_page = word == "status" and int(value) in pool.settings.each_error_page()
    action = {
        "sorry": _SORRY,
        "status": f"return status {value}{' default-errorfiles' if has_page else ''}",
        "pool": f"set-var(txn.pool) str({value})",
        "redirect": f"redirect location {quoted(value.replace('%', '%%'))}",
    }[word]
    fits = " ".join(f"{rule.name}:{what}" for what, tests in lines.items() if tests)
    yield f"http-request {action} if {{ str({rule.name}),map({switches},off) on }} {fits}".rstrip()


def _path(pattern: str) -> str:
    return f"path -m beg {quoted(pattern[:-1])}" if pattern.endswith("*") else f"path {quoted(pattern)}"


def _classify(pool: Pool) -> Iterator[str]:
    """A request's turn is 0 (first) to 8 (last)."""
    within_ms = pool.settings.queue_within_ms
    yield "http-request set-var(txn.begun) date(0,ms)"
    yield f"http-request set-var(txn.class) str({UNCLASSED})"
    yield f"http-request set-var(txn.turn) int({_LAST_TURN})"
    yield f"http-request set-var(txn.due) int({min(within_ms, _LATEST_MS)})"
    for each in reversed(pool.classes):  # the first one's word is the last
        for path in each.settings.paths:
            yield f"acl class:{each.name} {_path(path)}"
        due_ms = min(each.settings.goal_ms or within_ms, _LATEST_MS)
        for what, value in (
            ("class", f"str({each.name})"),
            ("turn", f"int({each.settings.importance})"),
            ("due", f"int({due_ms})"),
        ):
            yield f"http-request set-var(txn.{what}) {value} if class:{each.name}"
    yield f"http-request track-sc0 var(txn.class) table {counts_of(pool)}"
    yield "http-request sc-inc-gpc(0,0)"
    yield "http-response set-var(txn.late) date(0,ms),sub(txn.begun),sub(txn.due)"
    yield "http-response sc-inc-gpc(2,0) if { var(txn.late) -m int le 0 }"


def _queue(pool: Pool) -> Iterator[str]:
    """Who waits, who comes first, and who is turned away."""
    given = pool.settings
    if not pool.classes:
        yield f"{_REFUSE} if {{ queue({pool.name}) ge {given.queue_most} }}"
        return
    yield f"http-request set-var(txn.turn) int(0) if {{ rand(100) lt {given.guarantee} }}"
    fill = f"queue({pool.name}),mul({_LAST_TURN}),div({given.queue_most}),add(txn.turn)"
    yield f"http-request set-var(txn.fill) {fill}"
    full = f"{{ var(txn.fill) -m int gt {_LAST_TURN} }}"
    yield f"http-request sc-inc-gpc(1,0) if {full}"
    yield f"{_REFUSE} if {full}"
    yield "http-request set-priority-class var(txn.turn)"
    yield "http-request set-priority-offset var(txn.due)"
