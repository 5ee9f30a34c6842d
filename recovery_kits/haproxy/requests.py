"""Generates the HAProxy directives that apply request classes and queueing to HTTP requests.

Invariant: the request counter of a class includes every request of that class, even one that gets no
response.
"""

from collections.abc import Iterator

from agent.config.schema.balancer_pools import Pool
from recovery_kits.haproxy.matching import path_condition

UNCLASSIFIED = "-"  # The class of requests that match no class. No configured class can have this name.
_LOWEST_PRIORITY = 8  # The priority of requests that match no class.
_MAX_DEADLINE_MS = 260_000  # HAProxy orders queued requests correctly only within about twice this time span.
SORRY = "return status 503 default-errorfiles"
_REFUSE = f"http-request {SORRY}"


def counter_section(pool: Pool) -> Iterator[str]:
    """Yield the HAProxy section whose stick table holds the counters of `classes.RequestCounts`."""
    if pool.classes:
        yield f"backend {counter_table_name(pool)}"
        yield "    stick-table type string len 64 size 1k store gpc(4),gpt(2)"


def counter_table_name(pool: Pool) -> str:
    """Return the name of the stick table with a pool's request class counters. No pool can have this name."""
    return f"{pool.name}:classes"


def admission_directives(pool: Pool) -> Iterator[str]:
    """Yield the directives for a pool's `backend` section that classify, queue and reject requests."""
    if pool.classes:
        yield from _classify(pool)
    if pool.settings.requests_at_once is not None and pool.settings.protocol == "http":
        yield from _queue(pool)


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
            yield f"acl class:{request_class.name} {path_condition(path)}"
        due_ms = min(request_class.settings.goal_ms or queue_timeout_ms, _MAX_DEADLINE_MS)
        for variable, value in (
            ("class", f"str({request_class.name})"),
            ("turn", f"int({request_class.settings.importance})"),
            ("due", f"int({due_ms})"),
        ):
            yield f"http-request set-var(txn.{variable}) {value} if class:{request_class.name}"
    yield f"http-request track-sc0 var(txn.class) table {counter_table_name(pool)}"
    yield "http-request sc-inc-gpc(0,0)"
    yield "http-response set-var(txn.took) date(0,ms),sub(txn.begun)"
    yield "http-response sc-inc-gpc(2,0) if { var(txn.took),sub(txn.due) -m int le 0 }"
    yield "http-response sc-inc-gpc(3,0)"
    # HAProxy 2.6 cannot add to a counter atomically, so two threads may rarely lose one request's time.
    yield "http-response set-var-fmt(txn.waited) %Tw"
    yield "http-response sc-set-gpt(0,0) sc_get_gpt(0,0),add(txn.waited)"
    yield "http-response sc-set-gpt(1,0) sc_get_gpt(1,0),add(txn.took),sub(txn.waited)"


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
