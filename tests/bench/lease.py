"""Count the resets of healthy nodes under load, and compare the agent's costs with the previous release's.

A reset is a self-fence by the agent or its guardian, because the nodes have no watchdog device.
"""

import os
import re
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from agent.api.reports import TimelineReport
from tests.bench import cost, outages
from tests.bench.figures import Figure
from tests.bench.many_hierarchies import CHAIN, Chains
from tests.machines.lab import NODES, ClusterLab
from tests.machines.machine import wait_until
from tests.machines.plain import START_TIMEOUT_S
from tests.machines.settings import Settings
from tests.released.checkout import PREVIOUS_RELEASE, VERSIONS

HIERARCHIES = 100
AFTER_START_S = 10  # The standby's first readiness checks begin when the hierarchies run.
TASKS_PER_CORE = 300
# The tasks begin to spin together, when the FIFO is closed. Each has a session of its own, so that the
# scheduler's automatic grouping cannot treat them as one task.
SPIN = """
mkfifo /run/spin
exec 3<>/run/spin 4</run/spin
for task in $(seq "$0"); do setsid sh -c 'read _; while :; do :; done' <&4 3>&- & done
exec 3>&-
wait
"""


class CheckedChains(Chains):
    """A cluster whose owner starts a check of each resource every two seconds."""

    def _settings(self) -> Settings:
        settings = super()._settings()
        tables = [key.removesuffix(".kit") for key in settings if key.endswith(".kit")]
        return {**settings, **{f"{table}.check_interval": "2s" for table in tables}}


def first_starts(times: int, release: str | None) -> Iterator[Figure]:
    """Start `times` new clusters of two nodes and an arbiter. `release` is None for this tree."""
    resets, durations_s, stalls_ms = zip(*(_start_once(release) for _ in range(times)), strict=True)
    label = f"first start of {HIERARCHIES} hierarchies, {_name(release)}"
    yield Figure(f"{label}: resets", "", resets, 0, f"in {sum(map(bool, resets))} of {times} starts")
    yield Figure(f"{label}: time", "s", durations_s)
    yield Figure(f"{label}: stall", "ms", stalls_ms)


def _start_once(release: str | None) -> tuple[int, float, int]:
    with Chains(2, HIERARCHIES, release) as cluster:

        def has_ended() -> bool:
            try:
                return bool(_count_resets(cluster)) or cluster._is_in_service()
            except OSError:  # A node is just being reset.
                return False

        started_at = time.monotonic()
        cluster.start_daemons(*cluster.nodes)
        wait_until(has_ended, START_TIMEOUT_S, "all resources run, or a node is reset", 0.2)
        took_s = time.monotonic() - started_at
        _watch(cluster, AFTER_START_S)
        return _count_resets(cluster), took_s, _find_longest_stall_ms(cluster)


def overload(seconds: float, release: str | None) -> Iterator[Figure]:
    """Run a `conservative` cluster beside `TASKS_PER_CORE` spinning tasks for each core. This needs root."""
    cores = len(os.sched_getaffinity(0))
    with ExitStack() as stack:
        stack.callback(os.sched_setscheduler, 0, os.SCHED_OTHER, os.sched_param(0))
        cluster = stack.enter_context(CheckedChains(2, 2, release, "conservative"))
        cluster.time_until_in_service(lambda: cluster.start_daemons(*cluster.nodes), survivors=2)
        cluster.settle()
        # The observer must be able to end the load.
        os.sched_setscheduler(0, os.SCHED_RR | os.SCHED_RESET_ON_FORK, os.sched_param(1))
        cluster.vpc.spawn("sh", "-ec", SPIN, str(TASKS_PER_CORE * cores), log="load")
        wait_until(lambda: _count_runnable() >= TASKS_PER_CORE * cores, 60, "all tasks spin", 0.2)
        _watch(cluster, seconds)
        label = f"{TASKS_PER_CORE} tasks per core for {seconds:g} s, {_name(release)}"
        running = sum(map(cluster.running, cluster.nodes))
        details = f"{_count_runnable()} runnable tasks; {running} of {cluster.count * CHAIN} resources run"
        yield Figure(f"{label}: resets", "", (_count_resets(cluster),), 0, details)
        yield Figure(f"{label}: stall", "ms", (_find_longest_stall_ms(cluster),))


def beside_previous(times: int, idle_s: float) -> Iterator[Figure]:
    """Measure the idle costs of both versions at the same time, and then their outages in turns."""
    with ExitStack() as stack:
        labs = {}
        for release in (PREVIOUS_RELEASE, None):
            lab = stack.enter_context(ClusterLab({"cluster.preset": "balanced", **cost.DEFAULT_CHECKS}))
            for node in NODES:
                lab.install(node, release)
            outages._start_cluster(lab).stop()
            labs[_name(release)] = lab
        time.sleep(outages.SETTLED_S)
        before = {name: _sum_cpu_s(lab) for name, lab in labs.items()}
        time.sleep(idle_s)
        for name, lab in labs.items():
            percent = 100 * (_sum_cpu_s(lab) - before[name]) / idle_s / len(NODES)
            yield Figure(f"idle agent, {name}: CPU", "% of a core", (percent,))
            yield Figure(f"idle agent, {name}: memory (RSS)", "MB", cost._rss_mb(lab))
        samples = defaultdict[str, list[tuple[float, TimelineReport]]](list)
        for _ in range(times):
            for name, lab in labs.items():
                client = lab.start_client()
                outages._wait_until_ready(lab, client)
                samples[f"switchover, {name}"] += [outages._switchover(lab, client) for _ in range(4)]
                samples[f"failover, {name}"].append(outages._failover(lab, client, outages.SETTLED_S))
                client.stop()
    for label, measured in sorted(samples.items()):
        yield outages._figure(label, measured, None)


def _name(release: str | None) -> str:
    return VERSIONS[release] if release else "this tree"


def _sum_cpu_s(lab: ClusterLab) -> float:
    return sum(cost.cpu_s(lab, node)[0] for node in NODES)


def _watch(cluster: Chains, seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline and not _count_resets(cluster):
        time.sleep(0.5)


def _count_resets(cluster: Chains) -> int:
    """Count the nodes that are off, or whose self-fence command is still waiting for a processor."""
    return sum(
        not machine.on or "self-fencing this node" in (cluster.logs / cluster.agents[node].log).read_text()
        for node, machine in cluster.machines.items()
    )


def _count_runnable() -> int:
    return int(Path("/proc/loadavg").read_text().split()[3].partition("/")[0])


def _find_longest_stall_ms(cluster: Chains) -> int:
    """Return the duration of the longest `paused` event, or 0 if there is none."""
    text = "".join(log.read_text() for log in cluster.logs.glob("*.agent.log"))
    return max(map(int, re.findall(r"was stalled for (\d+) ms", text)), default=0)
