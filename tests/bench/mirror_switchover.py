"""Measure the switchover of PostgreSQL on a default mirror, with its steps and the CPU load."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.bench.cpu_load import FILES, CpuLoad, CpuTimes
from tests.bench.figures import Figure, medians
from tests.lab.lab import DEFAULT_GUEST
from tests.lab.mirrored_cluster import OTHER, WAIT_TIMEOUT_S
from tests.lab.rows import PORT, SETUP, RowWriter
from tests.lab.test_pgbench import SOURCE, WITHOUT_DATABASE, Database
from tests.machines.client import now_s
from tests.machines.machine import wait_until
from tests.machines.reference import CLIENTS, HIERARCHY, VIRTUAL_ADDRESS

_DISK_MB = 512  # A larger mirror would still be equalizing its unused space, which keeps the guests busy.
_SETTLE_S = 8  # The checks that follow a move end within this time.
_ROW_INTERVAL_S = 0.05
_MIN_OUTAGE_S = 0.5


@dataclass(frozen=True)
class Switchover:
    """The measurements of one switchover."""

    outage_s: float
    steps_ms: list[tuple[str, float]]
    cpu: CpuLoad


def figures(times: int) -> Iterator[Figure]:
    """Switch over `times` times while a client inserts rows."""
    switchovers = []
    with Database(WITHOUT_DATABASE, "xfs", DEFAULT_GUEST, _DISK_MB) as cluster:
        cluster.cloud.route_local_traffic(cluster.vpc, VIRTUAL_ADDRESS)
        cluster.set_up(owner := SOURCE)
        cluster.install_database()
        cluster.query(SETUP)
        cluster.wait_equalized(owner)
        rows = RowWriter(cluster.vpc, VIRTUAL_ADDRESS, PORT, CLIENTS[0], pause_s=_ROW_INTERVAL_S)
        for _ in range(times):
            switchovers.append(_switch_over(cluster, rows, owner))
            owner = OTHER[owner]
        rows.stop()
        assert set(rows.acknowledged()) <= set(map(int, cluster.query("SELECT number FROM kept")))
    outages_s = tuple(switchover.outage_s for switchover in switchovers)
    parts = medians([switchover.steps_ms for switchover in switchovers])
    yield Figure("switchover of PostgreSQL", "s", outages_s, details=f"{parts}; {switchovers[-1].cpu}")


def _switch_over(cluster: Database, rows: RowWriter, owner: str) -> Switchover:
    """Measure one switchover. No agent is polled during the outage, which would prolong it."""
    standby = OTHER[owner]

    def read_cpu_times() -> list[CpuTimes]:
        guests = [cluster.machines[node].run("cat", *FILES) for node in (owner, standby)]
        host = "".join(Path(name).read_text() for name in FILES)
        return [CpuTimes.parse(text) for text in (*guests, host)]

    cluster.wait_in_sync(owner)
    time.sleep(_SETTLE_S)
    before = read_cpu_times()
    rows.wait_more(1, WAIT_TIMEOUT_S)
    started_at = now_s()
    response = cluster.api(standby).bring_in_service(HIERARCHY, standby)
    assert response.accepted, response.text
    wait_until(
        lambda: rows.longest_wait_s(started_at) > _MIN_OUTAGE_S, WAIT_TIMEOUT_S, "the outage has ended"
    )
    cpu = CpuLoad(*map(CpuTimes.busy_since, read_cpu_times(), before))
    cluster.wait_in_service(standby, WAIT_TIMEOUT_S)
    rows.wait_more(1, WAIT_TIMEOUT_S)
    removals = {
        f"remove {event.tag}": event.took_ms or 0
        for event in cluster.events(owner, "action-finished")
        if event.action == "remove"
    }
    starts = [(step.name, step.length_ms) for step in cluster.timelines(standby, limit=1)[0].steps]
    return Switchover(rows.longest_wait_s(started_at), [*removals.items(), *starts], cpu)
