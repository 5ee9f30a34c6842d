"""Measure an idle agent's CPU and memory use, the latency of `kage status`, and the restart time after a
crash.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from tests.bench.figures import Figure
from tests.bench.outages import RESOURCE
from tests.machines.lab import NODES, ClusterLab
from tests.machines.reference import RUNTIME, WITHOUT_QUORUM
from tests.machines.settings import Settings

TICKS_PER_S = os.sysconf("SC_CLK_TCK")
APPLICATIONS = ("cyss_cbgrn", "cyde_5_0")
DEFAULT_CHECKS: Settings = {f"{RESOURCE}.{tag}.check_interval": None for tag in APPLICATIONS}
WITHOUT_AWS: Settings = {
    **DEFAULT_CHECKS,
    **WITHOUT_QUORUM,
    f"{RESOURCE}.route-vip": None,
}


def idle(seconds: float) -> Iterator[Figure]:
    """Measure the CPU and memory use of the agents of an idle cluster, at the default check intervals."""
    with ClusterLab(DEFAULT_CHECKS) as lab:
        _settle(lab)
        before = {node: cpu_s(lab, node) for node in NODES}
        started_at = time.monotonic()
        time.sleep(seconds)
        elapsed_s = time.monotonic() - started_at
        agent_only, with_scripts = [], []
        for node in NODES:
            agent, scripts = (now - then for now, then in zip(cpu_s(lab, node), before[node], strict=True))
            agent_only.append(100 * agent / elapsed_s)
            with_scripts.append(100 * (agent + scripts) / elapsed_s)
        yield Figure("idle agent, both nodes: CPU", "% of a core", tuple(agent_only), 1.0)
        yield Figure("idle agent and the commands it runs: CPU", "% of a core", tuple(with_scripts))
        yield Figure("idle agent with AWS clients: memory (RSS)", "MB", _rss_mb(lab), 70)


def memory_without_aws() -> Iterator[Figure]:
    """Measure the memory use of idle agents in a cluster that does not use AWS."""
    with ClusterLab(WITHOUT_AWS) as lab:
        _settle(lab)
        yield Figure("idle agent without AWS clients: memory (RSS)", "MB", _rss_mb(lab), 60)


def status(times: int) -> Iterator[Figure]:
    """Measure the wall-clock time of `kage status`, including the start of the process."""
    with ClusterLab() as lab:
        _settle(lab)
        socket = lab.machines["db-01"].path(f"{RUNTIME}/agent.sock")
        yield Figure("kage status", "ms", tuple(status_ms(socket) for _ in range(times)), 150)


def status_ms(socket: Path) -> float:
    """Run `kage status` against the agent at `socket` and return its wall-clock time in milliseconds."""
    started_at = time.perf_counter()
    kage = Path(sys.executable).with_name("kage")
    subprocess.run([kage, "--socket", socket, "status"], check=True, capture_output=True, timeout=30)
    return 1_000 * (time.perf_counter() - started_at)


def crashes(times: int) -> Iterator[Figure]:
    """Measure the time from `kill -9` of the active node's agent until its peer receives heartbeats again."""
    with ClusterLab() as lab:
        _settle(lab)
        yield Figure(
            "kill -9 of the active's agent: heartbeats back",
            "s",
            tuple(_crash_recovery_s(lab) for _ in range(times)),
            1.0,
        )
        lost = lab.events("db-02", "peer-lost")
        assert not lost, lost


def _crash_recovery_s(lab: ClusterLab) -> float:
    lab.agents["db-01"].signal(signal.SIGKILL)
    killed_at = time.monotonic()
    time.sleep(0.05)  # Let the heartbeats that are in flight arrive.
    received = lab.status("db-02").counters.heartbeats_heard
    lab.wait_until(
        lambda: lab.status("db-02").counters.heartbeats_heard > received, 10, "heartbeats are back"
    )
    elapsed_s = time.monotonic() - killed_at
    lab.wait_in_service("db-01")
    _settle(lab, start=False)
    return elapsed_s


def _settle(lab: ClusterLab, *, start: bool = True) -> None:
    if start:
        lab.start()
    lab.wait_in_service("db-01")
    lab.wait_until(
        lambda: all(peer.comm == "up" for node in NODES for peer in lab.status(node).nodes),
        20,
        "every comm path is up",
    )
    time.sleep(2)  # Let the agents finish their one-time startup work.


def cpu_s(lab: ClusterLab, node: str) -> tuple[float, float]:
    """Return the CPU seconds used by the agent itself and by the child processes that it has reaped."""
    pid = lab.agents[node].pid()
    fields = lab.machines[node].path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    utime, stime, cutime, cstime = (int(field) / TICKS_PER_S for field in fields[11:15])
    return utime + stime, cutime + cstime


def _rss_mb(lab: ClusterLab) -> tuple[float, ...]:
    return tuple(_field_kb(lab, node, "VmRSS") / 1024 for node in NODES)


def _field_kb(lab: ClusterLab, node: str, name: str) -> int:
    text = lab.machines[node].path(f"/proc/{lab.agents[node].pid()}/status").read_text()
    return int(next(line.split()[1] for line in text.splitlines() if line.startswith(f"{name}:")))
