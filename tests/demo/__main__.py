"""Run the failover demo in namespaces, or in virtual machines with the argument `lab`.

The exit code is 0 only if all checks pass. Measurements are written to build/demo.json or
build/demo-lab.json.
"""

import argparse
import json
import os
import shutil
import signal
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from agent.api.errors import ApiError
from tests.demo import failover, interactive, load_balancers, mirrored
from tests.demo.helpers import Cluster, DemoFailedError, DemoMetrics
from tests.lab.image import LabUnavailableError
from tests.lab.mirrored_cluster import MirroredCluster
from tests.machines.lab import ClusterLab
from tests.machines.leaks import HostState
from tests.machines.machine import PATH, PROJECT, CommandFailedError, WaitTimeoutError


@dataclass(frozen=True)
class Demo[L: Cluster, F: DemoMetrics]:
    """A demo: factories for its lab and its metrics, the scenario to run, and the path of its JSON output."""

    lab: Callable[[], L]
    metrics: Callable[[], F]
    scenario: Callable[[L, F], None]
    output: Path


NAMESPACES = Demo(ClusterLab, failover.Metrics, failover.run, PROJECT / "build/demo.json")
VIRTUAL_MACHINES = Demo(
    lambda: MirroredCluster(filesystem="xfs"), mirrored.Metrics, mirrored.run, PROJECT / "build/demo-lab.json"
)
# The interactive demos run until Ctrl-C and write no metrics.
INTERACTIVE = Demo(ClusterLab, failover.Metrics, interactive.run, NAMESPACES.output)
WITH_CONSOLE = Demo(ClusterLab, failover.Metrics, interactive.run_with_consoles, NAMESPACES.output)
LOAD_BALANCERS = Demo(load_balancers.lab, failover.Metrics, load_balancers.run, NAMESPACES.output)


def main() -> int:
    """Run the demo that the command line selects, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.demo", description=__doc__)
    parser.add_argument("lab", nargs="?", choices=["lab"], help="use virtual machines with mirrored data")
    parser.add_argument(
        "--keep",
        action="store_true",
        help="start the cluster without a scenario and keep it running until Ctrl-C; not available with lab",
    )
    parser.add_argument("--console", action="store_true", help="like --keep, and also start the web console")
    parser.add_argument(
        "--web",
        action="store_true",
        help="like --console, with the nodes as load balancers for three servers",
    )
    options = parser.parse_args()
    if (options.keep or options.console or options.web) and options.lab:
        parser.error("--keep, --console and --web do not support virtual machines. Omit the argument lab.")
    if options.web:
        if os.geteuid() != 0 or shutil.which("haproxy", path=PATH) is None:
            parser.error("--web needs root and the Debian package haproxy. Run: sudo make demo WEB=1")
        return run(LOAD_BALANCERS)
    if options.console:
        return run(WITH_CONSOLE)
    if options.keep:
        return run(INTERACTIVE)
    return run(VIRTUAL_MACHINES) if options.lab else run(NAMESPACES)


def run[L: Cluster, F: DemoMetrics](demo: Demo[L, F]) -> int:
    """Run the demo's scenario in a new lab, verify that the lab leaks nothing, and return the exit code."""
    started = time.monotonic()
    host = HostState.capture()
    for number in (signal.SIGINT, signal.SIGTERM):  # A background job starts with SIGINT ignored.
        signal.signal(number, signal.default_int_handler)
    metrics = demo.metrics()
    print("Creating the networks and a simulated AWS endpoint …", flush=True)
    try:
        with demo.lab() as lab:
            try:
                demo.scenario(lab, metrics)
            except (DemoFailedError, CommandFailedError, WaitTimeoutError, ApiError) as error:
                print(f"\nFAILED: {error}\n\n{lab.log_tails()}", file=sys.stderr)
                return 1
            if metrics.missed:
                print(f"\nFAILED: {'; '.join(metrics.missed)}", file=sys.stderr)
                return 1
            pids, directory = lab.processes(), lab.directory
    except LabUnavailableError as error:
        print(error, file=sys.stderr)
        return 1
    except CommandFailedError as error:  # The lab could not be created.
        print(f"\nFAILED: {error}", file=sys.stderr)
        if os.geteuid() != 0:
            print(
                "This system may restrict namespaces to root, as Ubuntu does. Run: sudo make demo",
                file=sys.stderr,
            )
        return 1
    except KeyboardInterrupt:
        print("\nInterrupted. The lab has been removed.", file=sys.stderr)
        return 130
    if leaks := host.find_leaks(pids, directory):
        print(f"\nFAILED: the lab was not removed completely: {', '.join(leaks)}", file=sys.stderr)
        return 1
    _write(demo.output, metrics)
    print(
        f"\nThe lab has been removed. Measurements are in {demo.output.relative_to(PROJECT)}. "
        f"Total time: {time.monotonic() - started:.0f} s."
    )
    return 0


def _write(path: Path, metrics: DemoMetrics) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps(metrics.as_json(), indent=2) + "\n")


if __name__ == "__main__":
    sys.exit(main())
