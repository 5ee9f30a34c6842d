"""Soak test that injects random faults into the reference cluster for hours and checks for resource leaks.

Run it with `python -m tests.bench.soak --hours 8`. The exit code is 1 if memory, file descriptors or
processes grew, if the cluster did not recover, or if no agent ran long enough to be evaluated.
"""

import argparse
import os
import random
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median

from tests.aws_server import Rule
from tests.bench.cost import APPLICATIONS
from tests.demo.helpers import is_eligible
from tests.machines.lab import HIERARCHY, NODES, ClusterLab
from tests.machines.machine import WaitTimeoutError
from tests.machines.network import Fault

# Allowed growth between the second and the last quarter of an agent's run, as (fraction, absolute amount).
ALLOWED_GROWTH = {"memory, MB": (0.1, 2.0), "descriptors": (0.0, 2.0), "processes of both nodes": (0.0, 1.0)}
MIN_SAMPLES = 8  # An agent run with fewer samples is not evaluated.
# A sample is the minimum of several readings, because checks briefly add processes and descriptors.
READINGS_PER_SAMPLE, READING_INTERVAL_S = 5, 0.1
TIMEOUT_S = 90.0

Usage = dict[str, float]  # The keys are those of `ALLOWED_GROWTH`.
FaultInjector = Callable[[ClusterLab, str], object]

# Faults that an agent survives are injected most often, so that agents run for a long time.
SURVIVABLE_FAULTS: dict[str, FaultInjector] = {
    "one network disconnected": lambda lab, node: lab.network.cut(node, "eth0"),
    "50% packet loss": lambda lab, node: lab.network.set_faults(
        *(Fault(node, device, loss_percent=50) for device in ("eth0", "eth1"))
    ),
    "network partition": lambda lab, _node: lab.network.partition(*NODES),
    "AWS API unresponsive": lambda lab, _node: lab.cloud.set_faults(Rule(operation="*", fault="hang")),
    "host frozen": lambda lab, node: lab.machines[node].freeze(),
    "switchover": lambda lab, node: lab.api(node).bring_in_service(HIERARCHY, node),
    "applications killed": lambda lab, node: lab.machines[node].run(
        "sh", "-c", "kill -9 $(cat /run/cyde.lock /run/cyss.lock)", check=False
    ),
}
FATAL_FAULTS: dict[str, FaultInjector] = {
    "agent killed": lambda lab, node: lab.agents[node].signal(signal.SIGKILL),
    "all networks disconnected": lambda lab, node: lab.network.cut(node),
    "power cut": lambda lab, node: lab.power_off(node),
}
FATAL_FAULT_PROBABILITY = 0.05
# Fatal faults hit only this node, because a slow leak shows only in an agent that runs for hours.
FATAL_FAULT_NODE = NODES[0]


@dataclass
class AgentRun:
    """The resource usage samples of one agent process, from its start to its exit."""

    node: str
    pid: int
    samples: list[Usage] = field(default_factory=list)

    def early_and_late(self, metric: str) -> tuple[float, float]:
        """Return the median of `metric` in the second quarter of the samples (after warm-up) and in the last
        quarter.
        """
        quarter = max(len(self.samples) // 4, 1)
        early, late = self.samples[: 2 * quarter][-quarter:], self.samples[-quarter:]
        return median(sample[metric] for sample in early), median(sample[metric] for sample in late)

    def leaks(self) -> list[str]:
        """Describe each metric that grew by more than is allowed. Return nothing if there are too few
        samples.
        """
        if len(self.samples) < MIN_SAMPLES:
            return []
        found = []
        for metric, (fraction, amount) in ALLOWED_GROWTH.items():
            early, late = self.early_and_late(metric)
            if late > early * (1 + fraction) + amount:
                found.append(f"{self.node}, agent {self.pid}: {metric} from {early:.0f} to {late:.0f}")
        return found


def main(argv: Sequence[str] | None = None) -> int:
    """Run the soak test for `--hours` or until the cluster fails to recover, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.soak", description=__doc__)
    parser.add_argument("--hours", type=float, default=1.0)
    parser.add_argument(
        "--seed",
        type=int,
        default=random.randrange(10**6),
        help="reproduce the fault sequence of a previous run",
    )
    options = parser.parse_args(argv)
    print(f"seed {options.seed}", flush=True)
    with ClusterLab() as lab:
        lab.start()
        try:
            runs = _soak(lab, random.Random(options.seed), until=time.monotonic() + 3_600 * options.hours)
        except WaitTimeoutError as error:
            print(f"{error}\n{lab.log_tails()}")
            return 1
    leaks = [leak for run in runs for leak in run.leaks()]
    evaluated = sum(len(run.samples) >= MIN_SAMPLES for run in runs)
    if evaluated:
        longest = max(runs, key=lambda run: len(run.samples))
        usage = "; ".join(
            "{} from {:.1f} to {:.1f}".format(name, *longest.early_and_late(name)) for name in ALLOWED_GROWTH
        )
        print(f"Longest agent run ({len(longest.samples)} faults): {usage}")
    print("\n".join(leaks or [f"No growth in the {evaluated} agents that ran long enough to be evaluated."]))
    return int(bool(leaks) or not evaluated)


def _soak(lab: ClusterLab, rng: random.Random, until: float) -> list[AgentRun]:
    runs = list[AgentRun]()
    _recover(lab)
    while time.monotonic() < until:
        faults = FATAL_FAULTS if rng.random() < FATAL_FAULT_PROBABILITY else SURVIVABLE_FAULTS
        fault, node, seconds = rng.choice(list(faults)), rng.choice(NODES), rng.uniform(0.2, 1.5)
        node = FATAL_FAULT_NODE if faults is FATAL_FAULTS else node
        faults[fault](lab, node)
        time.sleep(seconds)
        _recover(lab)
        usage = {name: _take_sample(lab, name, runs) for name in NODES}
        print(
            f"{time.strftime('%H:%M:%S')}  {node}: {fault}, {seconds:.1f} s  {_format_usage(usage)}",
            flush=True,
        )
    return runs


def _recover(lab: ClusterLab) -> None:
    """Undo all faults, clear resource failures, and wait until both nodes are eligible and one is in
    service.
    """
    lab.network.heal()
    lab.cloud.set_faults()
    for node in NODES:
        if lab.machines[node].on:
            lab.machines[node].thaw()

    def is_healthy() -> bool:
        for node in NODES:
            if not lab.machines[node].on:  # The node may also have self-fenced.
                lab.power_off(node)
                lab.start(node)
            # The application was killed too often.
            if lab.hierarchy(node).nodes[node].why_not.startswith(APPLICATIONS):
                lab.api(node).recover(APPLICATIONS[0])
        connected = all(peer.comm == "up" for node in NODES for peer in lab.status(node).nodes)
        return connected and any(map(lab.in_service, NODES)) and all(is_eligible(lab, node) for node in NODES)

    lab.wait_until(is_healthy, TIMEOUT_S, "the cluster has recovered")


def _take_sample(lab: ClusterLab, node: str, runs: list[AgentRun]) -> Usage:
    """Sample the resource usage of `node`, append the sample to the current run of its agent, and return
    it.
    """
    pid = lab.agents[node].pid()
    run = next((candidate for candidate in runs if (candidate.node, candidate.pid) == (node, pid)), None)
    if run is None:
        runs.append(run := AgentRun(node, pid))
    readings = []
    for _ in range(READINGS_PER_SAMPLE):
        readings.append(_read_usage(lab, node, pid))
        time.sleep(READING_INTERVAL_S)
    run.samples.append({metric: min(reading[metric] for reading in readings) for metric in ALLOWED_GROWTH})
    return run.samples[-1]


def _read_usage(lab: ClusterLab, node: str, pid: int) -> Usage:
    agent = lab.machines[node].path(f"/proc/{pid}")
    pages = int((agent / "statm").read_text().split()[1])
    counted = (
        pages * os.sysconf("SC_PAGE_SIZE") / 2**20,
        len(list((agent / "fd").iterdir())),
        sum(len(host.processes()) for host in lab.machines.values()),  # Sum both nodes: the active has more.
    )
    return dict(zip(ALLOWED_GROWTH, counted, strict=True))


def _format_usage(usage: Mapping[str, Usage]) -> str:
    return "; ".join(
        f"{node} {', '.join(f'{count:.0f}' for count in sample.values())}" for node, sample in usage.items()
    )


if __name__ == "__main__":
    sys.exit(main())
