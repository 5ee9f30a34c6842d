"""Measure idle CPU use and instance replacement in a 16-node cluster of databases, balancers and workers."""

import os
import time
from collections.abc import Iterator

from agent.config.tables import PRESETS
from tests.bench.figures import Figure
from tests.machines.large_cluster import VOTERS, LargeCluster
from tests.machines.machine import wait_until

TICKS_PER_S = os.sysconf("SC_CLK_TCK")
WORKERS = 12
CPU_BUDGET_PERCENT = 1.0
REPLACEMENT_BUDGET_S = 2.0  # The time allowed for replacing an instance, in addition to `dead_after`.
SETTLE_S = 15  # The time that the agents get to finish their one-time startup work.


def figures(preset: str, seconds: float) -> Iterator[Figure]:
    """Measure the CPU use of each idle agent, then the time to replace the instance of a failed worker.

    CPU time is read from /proc/PID/stat, so other programs on the host have little effect on it.
    """
    with LargeCluster(WORKERS, spare=1, preset=preset) as crowd:
        crowd.start()
        time.sleep(SETTLE_S)
        before, started_at = {node: _cpu_s(crowd, node) for node in crowd.nodes}, time.monotonic()
        time.sleep(seconds)
        elapsed_s = time.monotonic() - started_at
        used = {node: 100 * (_cpu_s(crowd, node) - before[node]) / elapsed_s for node in crowd.nodes}
        for group, nodes in (("nodes that vote", VOTERS), ("workers", crowd.workers)):
            values = tuple(used[node] for node in nodes)
            yield Figure(
                f"idle cluster of 16, {preset}, {group}: CPU", "% of a core", values, CPU_BUDGET_PERCENT
            )
        budget_s = PRESETS[preset].dead_after_ms / 1_000 + REPLACEMENT_BUDGET_S
        yield Figure(
            f"{preset}: a killed worker's instance runs elsewhere",
            "s",
            (_replacement_time_s(crowd),),
            budget_s,
        )


def _replacement_time_s(crowd: LargeCluster) -> float:
    """Power off a worker, and return the seconds until the application has started on the spare worker."""

    def runs(node: str) -> bool:
        return crowd.machines[node].path("/run/app.pid").exists()

    (spare,) = (node for node in crowd.workers if not runs(node))
    started_at = time.monotonic()
    crowd.machines[next(filter(runs, crowd.workers))].power_off()
    wait_until(lambda: runs(spare), 60, f"an instance starts on {spare}")
    return time.monotonic() - started_at


def _cpu_s(crowd: LargeCluster, node: str) -> float:
    """Return the CPU seconds used by the agent of `node`, excluding its child processes."""
    stat = crowd.machines[node].path(f"/proc/{crowd.agents[node].pid()}/stat").read_text()
    return sum(map(int, stat.rpartition(")")[2].split()[11:13])) / TICKS_PER_S
