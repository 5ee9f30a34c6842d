"""What each agent of a larger cluster costs while nothing happens: databases, balancers and workers."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator

from agent.config.tables import PRESETS
from tests.bench.figures import Figure
from tests.machines.crowd import VOTERS, Crowd
from tests.machines.machine import wait_until

TICKS_PER_S = os.sysconf("SC_CLK_TCK")
WORKERS = 12
BUDGET = 1.0
REPLACED_S = 2.0  # after `dead_after`
SETTLE_S = 15  # whatever an agent does only once, it has done


def figures(preset: str, seconds: float) -> Iterator[Figure]:
    """Processor time by /proc/PID/stat, which other programs on the machine lengthen little."""
    with Crowd(WORKERS, spare=1, preset=preset) as crowd:
        crowd.start()
        time.sleep(SETTLE_S)
        before, begun = {node: _cpu_s(crowd, node) for node in crowd.nodes}, time.monotonic()
        time.sleep(seconds)
        took = time.monotonic() - begun
        used = {node: 100 * (_cpu_s(crowd, node) - before[node]) / took for node in crowd.nodes}
        for what, nodes in (("nodes that vote", VOTERS), ("workers", crowd.workers)):
            values = tuple(used[node] for node in nodes)
            yield Figure(f"idle cluster of 16, {preset}, {what}: CPU", "% of a core", values, BUDGET)
        budget_s = PRESETS[preset].dead_after_ms / 1_000 + REPLACED_S
        yield Figure(
            f"{preset}: a killed worker's instance runs elsewhere", "s", (_replaced_s(crowd),), budget_s
        )


def _replaced_s(crowd: Crowd) -> float:
    """From the power cut until the spare worker's application was started."""

    def runs(node: str) -> bool:
        return crowd.machines[node].path("/run/app.pid").exists()

    (spare,) = (node for node in crowd.workers if not runs(node))
    begun = time.monotonic()
    crowd.machines[next(filter(runs, crowd.workers))].power_off()
    wait_until(lambda: runs(spare), 60, f"an instance starts on {spare}")
    return time.monotonic() - begun


def _cpu_s(crowd: Crowd, node: str) -> float:
    """Of the agent, without the commands that it runs."""
    stat = crowd.machines[node].path(f"/proc/{crowd.agents[node].pid()}/stat").read_text()
    return sum(map(int, stat.rpartition(")")[2].split()[11:13])) / TICKS_PER_S
