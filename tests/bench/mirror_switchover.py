"""Measure the moves of Debian's PostgreSQL on a default mirror, beside a restart on the same guests."""

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from statistics import median

from tests.bench.figures import Figure, medians
from tests.lab.cluster import GuestClient
from tests.lab.lab import NODES
from tests.lab.page import Step
from tests.lab.postgresql_example import OTHER, WAIT_TIMEOUT_S, PostgresqlExample
from tests.lab.rows import PORT, SETUP, RowWriter
from tests.lab.test_data_path import ADDRESSES, FIRST, PREPARE_HOST, protect
from tests.lab.test_protect import DISK_MB, PostgresqlInstances, form_cluster, tag_route_tables
from tests.machines.client import now_s
from tests.machines.machine import wait_until
from tests.machines.reference import CLIENTS, VIRTUAL_ADDRESS
from tests.packaging import build_cache

_HIERARCHY = "postgresql"
_RESTART = "systemctl reset-failed; systemctl restart postgresql@15-main"
_SETTLE_S = 8  # The checks that follow a move end within this time.
_ROW_INTERVAL_S = 0.05
_MIN_OUTAGE_S = 0.5


@dataclass(frozen=True)
class Move:
    """The measurements of one switchover."""

    outage_s: float
    steps_ms: list[tuple[str, float]]


def figures(times: int, release: str | None) -> Iterator[Figure]:
    """Restart and switch over `times` times, and fail over once, with `release` or with this tree."""
    label = f"PostgreSQL on a mirror, {release or 'this tree'}"
    (package,) = (build_cache.released(release) if release else build_cache.current()).glob("*.deb")
    with PostgresqlInstances(DISK_MB, {f"/root/{package.name}": package}) as lab:
        shop = PostgresqlExample(lab)
        tag_route_tables(lab)
        shop.run_steps(Step(NODES, PREPARE_HOST))
        shop.query(FIRST, SETUP)
        rows = RowWriter(lab.vpc, ADDRESSES[FIRST], PORT, CLIENTS[0], pause_s=_ROW_INTERVAL_S)
        restarts_s = tuple(_time_restart(shop, rows) for _ in range(times))
        rows.stop()
        yield Figure("PostgreSQL in a guest: systemctl restart, unprotected", "s", restarts_s)

        form_cluster(shop)
        protect(shop, FIRST)
        rows = RowWriter(lab.vpc, VIRTUAL_ADDRESS, PORT, CLIENTS[0], 1_000_000, _ROW_INTERVAL_S)
        owner = FIRST
        moves = []
        for _ in range(times):
            moves.append(_switch_over(shop, rows, owner))
            owner = OTHER[owner]
        outages_s = tuple(move.outage_s for move in moves)
        steps = medians([move.steps_ms for move in moves])
        yield Figure(f"{label}: switchover", "s", outages_s, median(restarts_s) + 1, details=steps)

        # The detection takes `dead_after`, which is long in a guest, so only the start is reported.
        _time_outage(shop, rows, owner, partial(lab.power_cut, owner))
        shop.wait_in_service(OTHER[owner])
        starts = [step for step in _read_steps(shop, OTHER[owner]) if step[0].startswith("restore")]
        start_s = sum(length_ms for _, length_ms in starts) / 1_000
        yield Figure(f"{label}: start after a power cut", "s", (start_s,), details=medians([starts]))
        rows.stop()
        assert shop.missing(rows, OTHER[owner]) == []


def _time_restart(shop: PostgresqlExample, rows: RowWriter) -> float:
    rows.wait_more(20, WAIT_TIMEOUT_S)
    started_at = now_s()
    shop.lab.guests[FIRST].shell(_RESTART, WAIT_TIMEOUT_S)
    rows.wait_more(3, WAIT_TIMEOUT_S)
    return rows.longest_wait_s(started_at)


def _time_outage(shop: PostgresqlExample, rows: RowWriter, owner: str, action: Callable[[], object]) -> float:
    """Return the outage that `action` causes. No agent is polled meanwhile, which would prolong it."""
    shop.wait_in_sync(owner)
    time.sleep(_SETTLE_S)
    rows.wait_more(1, WAIT_TIMEOUT_S)
    started_at = now_s()
    action()
    wait_until(
        lambda: rows.longest_wait_s(started_at) > _MIN_OUTAGE_S, WAIT_TIMEOUT_S, "the outage has ended"
    )
    rows.wait_more(3, WAIT_TIMEOUT_S)
    return rows.longest_wait_s(started_at)


def _switch_over(shop: PostgresqlExample, rows: RowWriter, owner: str) -> Move:
    standby = OTHER[owner]

    def request() -> None:
        response = GuestClient(shop.lab.guests[standby]).bring_in_service(_HIERARCHY, standby)
        assert response.accepted, response.text

    outage_s = _time_outage(shop, rows, owner, request)
    shop.wait_in_service(standby)
    removals = {
        f"remove {event.tag}": event.took_ms or 0
        for event in GuestClient(shop.lab.guests[owner]).events(limit=200)
        if event.kind == "action-finished" and event.action == "remove"
    }
    return Move(outage_s, [*removals.items(), *_read_steps(shop, standby)])


def _read_steps(shop: PostgresqlExample, node: str) -> list[tuple[str, float]]:
    (timeline,) = GuestClient(shop.lab.guests[node]).timelines(1)
    return [(step.name, step.length_ms) for step in timeline.steps]
