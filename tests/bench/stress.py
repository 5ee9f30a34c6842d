"""Measure false failovers and heartbeat jitter while four busy processes compete for each CPU core."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path

from agent.api.errors import ApiError
from tests.bench.figures import Figure
from tests.machines.lab import NODES, ClusterLab
from tests.machines.machine import wait_until

INTERVAL_MS = {"balanced": 250, "fast": 37}
DEAD_AFTER_MS = {"balanced": 2_000, "fast": 300}
PORT = 7400
SPIN = "while True: pass"
FAILOVER_EVENTS = ("ownership-taken", "failover-begun", "fencing-myself")


def false_failovers(preset: str, seconds: float) -> Iterator[Figure]:
    """Run a healthy two-node cluster under CPU overload, and report false failovers and heartbeat delays."""
    with ClusterLab({"cluster.preset": preset}) as lab:
        lab.start()
        lab.begin_on("db-01")
        wait_connected(lab)
        started_at_ms = round(time.time() * 1_000)
        capture_file = lab.directory / "heartbeats"
        with capturing_heartbeats(lab, capture_file), _busy(4 * (os.cpu_count() or 1)):
            time.sleep(seconds)
        # A node that has self-fenced does not respond.
        alive = [node for node in NODES if _responds(lab, node)]
        events = [event for node in alive for event in lab.events(node) if event.at_ms >= started_at_ms]
        owner = ", ".join(node for node in NODES if lab.in_service(node)) or "no node"
        gaps_ms, stalls_ms = read_capture(capture_file, INTERVAL_MS[preset])
    losses = [event for event in events if event.kind == "peer-lost"]
    moves = [event for event in events if event.kind in FAILOVER_EVENTS]
    paused_ms = [event.took_ms or _parse_pause_ms(event.text) for event in events if event.kind == "paused"]
    stall_ms = max([*stalls_ms, *paused_ms], default=0)
    failovers = len(moves) + len(NODES) - len(alive)
    label = f"{preset}: all cores busy fourfold for {seconds:.0f} s:"
    details = (
        f"in service on {owner}; {len(paused_ms)} pauses told, the machine's longest stall {stall_ms:.0f} ms"
    )
    budget = 0 if preset == "balanced" or stall_ms < DEAD_AFTER_MS[preset] else None
    yield Figure(f"{label} false failovers", "", (float(failovers),), budget, details)
    yield Figure(f"{label} peers taken for lost", "", (float(len(losses)),))
    for name, share in (("p50", 0.5), ("p99.9", 0.999), ("max", 1.0)):
        late_ms = gaps_ms[min(round(share * len(gaps_ms)), len(gaps_ms) - 1)]
        yield Figure(f"{label} heartbeat late by, {name}", "ms", (late_ms,))


def _responds(lab: ClusterLab, node: str) -> bool:
    try:
        lab.status(node)
    except ApiError:
        return False
    return True


def wait_connected(lab: ClusterLab) -> None:
    """Wait until every comm path is up."""
    lab.wait_until(
        lambda: all(peer.comm == "up" for node in NODES for peer in lab.status(node).nodes),
        20,
        "every comm path is up",
    )


@contextmanager
def capturing_heartbeats(lab: ClusterLab, capture_file: Path) -> Iterator[None]:
    """Record the timestamps of db-01's heartbeats on one comm path in `capture_file` during the block."""
    argv = (
        sys.executable,
        "-m",
        "tests.bench.heartbeat_capture",
        str(capture_file),
        "db-01-eth0.p",
        str(PORT),
    )
    pulse = lab.vpc.spawn(*argv, log="pulse.log")
    try:
        wait_until(
            lambda: capture_file.exists() and capture_file.stat().st_size > 0, 10, "heartbeats are seen"
        )
        yield
    finally:
        pulse.stop()


@contextmanager
def _busy(processes: int) -> Iterator[None]:
    spinning = [subprocess.Popen([sys.executable, "-c", SPIN]) for _ in range(processes)]
    try:
        yield
    finally:
        for process in spinning:
            process.send_signal(signal.SIGKILL)
            process.wait()


def read_capture(capture_file: Path, interval_ms: int) -> tuple[list[float], list[float]]:
    """Parse a heartbeat capture, and return the sorted heartbeat delays and the host's stalls, both in ms.

    A delay is the time by which the gap between two consecutive heartbeats exceeded `interval_ms`.
    """
    lines = [
        line.split() for line in capture_file.read_text().splitlines() if line.endswith(tuple("0123456789"))
    ]
    sent = [int(line[0]) / 1_000_000 for line in lines if len(line) == 1]
    gaps = sorted(max(0.0, after - before - interval_ms) for before, after in pairwise(sent))
    return gaps, [float(line[2]) for line in lines if line[0] == "stall" and len(line) == 3]


def _parse_pause_ms(text: str) -> int:
    """Extract the milliseconds from the text of a `paused` event, such as "The agent was stalled for 612
    ms".
    """
    return next((int(word) for word in text.split() if word.isdigit()), 0)
