"""Parses HAProxy's backend statistics, and derives events and drain commands from them, without I/O.

Invariants:
- Each change of health produces one event, up to `MAX_BACKEND_EVENTS` at a time. A pool's event follows the
  events of its backends.
- A backend that is drained on purpose is not reported as down.

Source: HAProxy 2.6, management guide, section 9.1, "Statistics and monitoring".
"""

import csv
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from recovery_kits.contract import PoolEvent

BackendState = Literal["up", "down", "closing", "draining", "drained"]
_STATES: dict[str, BackendState] = {  # Keyed by the first word of HAProxy's `status` column.
    "UP": "up",
    "no": "up",  # The status is "no check".
    "DOWN": "down",
    "NOLB": "closing",
    "DRAIN": "draining",
    "MAINT": "drained",
}
# The `svname` values of summary rows. Both can occur for one pool, because a frontend may have the same name.
_SUMMARY_ROWS = {"FRONTEND", "BACKEND"}
_CHECK_PASSED = {"L4OK", "L6OK", "L7OK", "L7OKC"}  # The `check_status` values of a passed health check.
# The columns of `show stat` that are read. There are about 200, and a pool may have thousands of rows.
_COLUMNS = {
    "svname",
    "status",
    "check_status",
    "check_code",
    "check_desc",
    "last_chk",
    "weight",
    "uweight",
    "qcur",
    "scur",
    "slim",
    "stot",
    "ttime",
    "rtime",
    "hrsp_5xx",
    "econ",
    "eresp",
    "cache_lookups",
    "cache_hits",
}
MAX_BACKEND_EVENTS = 20  # If more backends fail or recover in one poll, one event counts the rest.
AWAITING_CHECK = "waiting for its health check"  # The reason of a backend that is down but has not failed.


@dataclass(frozen=True)
class BackendStats:
    """The state and statistics of one backend in HAProxy.

    The field names appear in the API's pool reports.
    """

    name: str
    state: BackendState
    weight: int  # HAProxy's effective weight. With dynamic weights, reports show the configured one instead.
    under_way: int  # Requests in flight.
    total: int  # Requests since HAProxy was last started or reloaded.
    answer_ms: int  # The mean total time of the last 1,024 requests.
    begins_ms: int  # The mean time until a response begins, without queue time. 0 if the pool is not HTTP.
    why: str = ""  # The result of the failed health check, if the backend is down.
    output: str = ""  # The text that the backend has sent in response to that check.
    weight_percent: int = 100  # The percentage of the configured weight that is in effect.
    at_once: int = 0  # The limit on concurrent requests, or 0 for no limit.
    errors: int = 0  # The number of requests in `total` that received a 5xx status.
    waiting: int = 0  # Queued requests that session affinity binds to this backend.
    user_weight: int = 0  # The weight that was last set in HAProxy, by its configuration or by a command.
    answers: bool = False  # Whether the last health check passed. A new backend is "up" before its first one.
    drain: str = (
        ""  # The stage of the backend's drain (`agent.plan.pools.drain.Stage`), or "" if it has none.
    )


@dataclass(frozen=True)
class PoolStats:
    """The backends and the totals of one pool in HAProxy. The defaults apply before the first poll."""

    members: tuple[BackendStats, ...] = ()
    waiting: int = 0  # The number of requests in the pool's queue.
    # The totals since HAProxy was last started or reloaded include the requests that reached no backend.
    requests: int = 0
    errors: int = 0  # Responses with a 5xx status, or failed connections if the pool is not HTTP.
    answer_ms: int = 0  # The mean total time of the last 1,024 requests.
    cache_lookups: int = 0
    cache_hits: int = 0


def parse_stats(pool: str, output: str, drains: Mapping[str, BackendState]) -> PoolStats:
    """Parse the statistics of one pool from the output of HAProxy's `show stat` command.

    A backend in `drains` that is down is reported as "drained", because it may have been stopped on purpose.
    """
    rows = _rows(pool, output)
    members = tuple(_parse_backend(row, drains) for row in rows if row["svname"] not in _SUMMARY_ROWS)
    if (total := next((row for row in rows if row["svname"] == "BACKEND"), None)) is None:
        return PoolStats(members)
    error_columns = ("hrsp_5xx",) if total["hrsp_5xx"] else ("econ", "eresp")
    return PoolStats(
        members,
        waiting=_number(total["qcur"]),
        requests=_number(total["stot"]),
        errors=sum(_number(total.get(column, "")) for column in error_columns),
        answer_ms=_number(total["ttime"]),
        cache_lookups=_number(total.get("cache_lookups", "")),
        cache_hits=_number(total.get("cache_hits", "")),
    )


def _rows(pool: str, output: str) -> list[dict[str, str]]:
    """Return a pool's rows of `show stat`, without the servers that `updates.servers` adds or removes."""
    header, *lines = output.lstrip("# ").splitlines() or [""]
    columns = [(position, name) for position, name in enumerate(header.split(",")) if name in _COLUMNS]
    records = csv.reader(line for line in lines if line.startswith(f"{pool},"))
    rows = (
        {name: record[position] if position < len(record) else "" for position, name in columns}
        for record in records
    )
    return [row for row in rows if row["uweight"] != "0" or row["svname"] in _SUMMARY_ROWS]


def with_old_workers(pool: str, stats: PoolStats, outputs: Sequence[str]) -> PoolStats:
    """Add the in-flight requests of HAProxy's old worker processes to a pool's statistics.

    `outputs` holds the `show stat` output of each worker process that a reload has replaced.
    """
    old_in_flight = Counter[str]()
    for output in outputs:
        # The output is incomplete if the old worker process has exited in the meantime.
        if output.startswith("# pxname") and output.endswith("\n\n"):
            old_in_flight.update(
                {backend.name: backend.under_way for backend in parse_stats(pool, output, {}).members}
            )
    members = (
        replace(backend, under_way=backend.under_way + old_in_flight[backend.name])
        for backend in stats.members
    )
    return replace(stats, members=tuple(members))


def with_previous_requests(stats: PoolStats, previous: PoolStats, names: Collection[str]) -> PoolStats:
    """Keep at least the previous number of requests in flight for the backends in `names`.

    While the old worker processes cannot be queried, their requests must not count as finished.
    """
    before = {backend.name: backend.under_way for backend in previous.members if backend.name in names}
    members = (
        replace(backend, under_way=max(backend.under_way, before[backend.name]))
        if backend.name in before
        else backend
        for backend in stats.members
    )
    return replace(stats, members=tuple(members))


def _parse_backend(row: Mapping[str, str], drains: Mapping[str, BackendState]) -> BackendStats:
    state = _STATES.get(row["status"].partition(" ")[0], "down")
    if state == "down" and row["svname"] in drains:
        state = "drained"
    down_reason, output = _explain_failure(row) if state == "down" else ("", "")
    return BackendStats(
        name=row["svname"],
        state=state,
        weight=_number(row["weight"]),
        under_way=_number(row["scur"]),
        total=_number(row["stot"]),
        answer_ms=_number(row["ttime"]),
        begins_ms=_number(row["rtime"]),
        why=down_reason,
        output=output,
        at_once=_number(row["slim"]),
        errors=_number(row["hrsp_5xx"]),
        waiting=_number(row["qcur"]),
        user_weight=_number(row["uweight"]),
        answers=state not in {"down", "drained"} and _last_check(row) in _CHECK_PASSED,
    )


def _explain_failure(row: Mapping[str, str]) -> tuple[str, str]:
    """Return the reason why a backend is down, and the text that may be the backend's own."""
    if _last_check(row) in {"INI", *_CHECK_PASSED}:
        return AWAITING_CHECK, ""
    if not _last_check(row).startswith("L7"):
        return ": ".join(filter(None, (row["check_desc"], row["last_chk"]))), ""
    code = row["check_code"]
    return f"{row['check_desc']} {code}" if _number(code) else row["check_desc"], row["last_chk"]


def _last_check(row: Mapping[str, str]) -> str:
    return row["check_status"].removeprefix("* ")  # The prefix marks a check that is in progress.


def _number(text: str) -> int:
    return int(text or 0)


def parse_check_results(pool: str, output: str) -> Mapping[str, bool] | None:
    """Return whether each backend passed its last health check, according to HAProxy's `show stat` output.

    Return None if HAProxy does not know the pool or has not checked every backend yet. Backends that HAProxy
    does not check, such as drained ones, are omitted. One failed check counts as a failure, although HAProxy
    keeps a backend "up" until the third.
    """
    rows = _rows(pool, output)
    checks = {row["svname"]: _last_check(row) for row in rows if row["check_status"]}
    monitored = {row["svname"] for row in rows if not row["status"].startswith("MAINT")}
    if not rows or "INI" in checks.values():
        return None
    return {name: check in _CHECK_PASSED for name, check in checks.items() if name in monitored}


def for_reporting(previous: PoolStats, current: PoolStats) -> PoolStats:
    """Return `current` for event reporting: a backend that was down and is now drained still counts as down.

    Draining a failed backend therefore does not produce a recovery event. A backend that is waiting for its
    health check, because it is new or its drain has ended, is omitted unless it was down before.
    """
    down = {backend.name: backend for backend in previous.members if backend.state == "down"}
    members = (
        replace(backend, state="down", why=down[backend.name].why)
        if backend.name in down and backend.state == "drained"
        else backend
        for backend in current.members
        if backend.why != AWAITING_CHECK or backend.name in down
    )
    return replace(current, members=tuple(members))


def health_events(
    pool: str, previous: PoolStats, current: PoolStats, fallback: str | None = None
) -> Iterator[tuple[PoolEvent, str]]:
    """Yield an event for each backend, and then for the pool, that has gone down or come back up.

    A backend that is absent from `previous` counts as having been up.
    """
    were_down = {backend.name for backend in previous.members if backend.state == "down"}
    down = {backend.name: backend for backend in current.members if backend.state == "down"}
    is_up, was_up = not _is_down(current), not _is_down(previous)
    summary = f"{_count_healthy(current)} of {len(current.members)} backends are healthy"
    failed = [name for name in down if name not in were_down]
    recovered = [
        backend.name for backend in current.members if backend.name in were_down and backend.name not in down
    ]
    for name in failed[:MAX_BACKEND_EVENTS]:
        yield (
            "member-down",
            f"Backend {name} of {pool} is down and receives no requests ({down[name].why}); {summary}.",
        )
    if more := failed[MAX_BACKEND_EVENTS:]:
        yield "member-down", f"Further backends of {pool} are down ({len(more)} more); {summary}."
    for name in recovered[:MAX_BACKEND_EVENTS]:
        yield "member-up", f"Backend {name} of {pool} is up again; {summary}."
    if more := recovered[MAX_BACKEND_EVENTS:]:
        yield "member-up", f"Further backends of {pool} are up again ({len(more)} more); {summary}."
    if was_up and not is_up:
        outcome = (
            f"go to the pool {fallback} if it is up" if fallback else "receive an error or the sorry page"
        )
        yield "pool-down", f"{pool} is down: {summary}. Clients {outcome}."
    elif is_up and not was_up:
        yield "pool-up", f"{pool} is up again: {summary}."


def _count_healthy(stats: PoolStats) -> int:
    """Count the backends that are neither down nor drained.

    A drained backend does not count because it may be stopped, as on a node where a managed pool has no
    instance.
    """
    return sum(backend.state not in {"down", "drained"} for backend in stats.members)


def _is_down(stats: PoolStats) -> bool:
    return not _count_healthy(stats) and any(backend.state == "down" for backend in stats.members)


def drain_commands(pool: str, stats: PoolStats, drains: Mapping[str, BackendState]) -> Sequence[str]:
    """Return the HAProxy commands that drain the backends in `drains` and return all others to service."""
    commands = list[str]()
    for backend in stats.members:
        desired = drains.get(backend.name)
        if desired == backend.state or (desired is None and backend.state not in {"draining", "drained"}):
            continue
        target, state = f"{pool}/{backend.name}", {None: "ready", "draining": "drain"}.get(desired, "maint")
        is_unchecked = backend.state == "drained"
        commands.append(
            leave_maintenance(target, state) if is_unchecked else f"set server {target} state {state}"
        )
    return commands


def leave_maintenance(target: str, state: str) -> str:
    """Return the commands that move the server `POOL/NAME` from maintenance to `state`, but leave it down.

    HAProxy does not check a server in maintenance, and would assume that it is healthy afterwards.
    """
    changes = dict.fromkeys(("state drain", "health down", f"state {state}"))
    return ";".join(f"set server {target} {change}" for change in changes)
