"""Run the failover demo in namespaces, or in virtual machines with the argument `lab`.

The exit code is 0 only if all checks pass. Measurements are written to build/demo.json or
build/demo-lab.json.
"""

from __future__ import annotations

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
from typing import Generic, TypeVar

from agent.api.errors import ApiError
from tests.demo import balanced, kept, mirrored, story
from tests.demo.stage import Cluster, DemoFailed, Measured
from tests.lab.image import NotBuilt
from tests.lab.replicated import Replicated
from tests.machines.lab import ClusterLab
from tests.machines.leftovers import HostState
from tests.machines.machine import PATH, PROJECT, CommandFailed, TimedOut

L = TypeVar("L", bound=Cluster)
F = TypeVar("F", bound=Measured)


@dataclass(frozen=True)
class Demo(Generic[L, F]):
    """A demo: factories for its lab and its metrics, the scenario to run, and the path of its JSON output."""

    lab: Callable[[], L]
    figures: Callable[[], F]
    tell: Callable[[L, F], None]
    output: Path


NAMESPACES = Demo(ClusterLab, story.Figures, story.tell, PROJECT / "build/demo.json")
MACHINES = Demo(
    lambda: Replicated(filesystem="xfs"), mirrored.Figures, mirrored.tell, PROJECT / "build/demo-lab.json"
)
# The interactive demos run until Ctrl-C and write no metrics.
KEPT = Demo(ClusterLab, story.Figures, kept.tell, NAMESPACES.output)
SHOWN = Demo(ClusterLab, story.Figures, kept.show, NAMESPACES.output)
BALANCED = Demo(balanced.lab, story.Figures, balanced.show, NAMESPACES.output)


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
        return run(BALANCED)
    if options.console:
        return run(SHOWN)
    if options.keep:
        return run(KEPT)
    return run(MACHINES) if options.lab else run(NAMESPACES)


def run(demo: Demo[L, F]) -> int:
    """Run the demo's scenario in a new lab, verify that the lab leaks nothing, and return the exit code."""
    started = time.monotonic()
    host = HostState.now()
    for number in (signal.SIGINT, signal.SIGTERM):  # A background job starts with SIGINT ignored.
        signal.signal(number, signal.default_int_handler)
    metrics = demo.figures()
    print("Creating the networks and a simulated AWS endpoint …", flush=True)
    try:
        with demo.lab() as lab:
            try:
                demo.tell(lab, metrics)
            except (DemoFailed, CommandFailed, TimedOut, ApiError) as error:
                print(f"\nFAILED: {error}\n\n{lab.log_tails()}", file=sys.stderr)
                return 1
            if metrics.missed:
                print(f"\nFAILED: {'; '.join(metrics.missed)}", file=sys.stderr)
                return 1
            pids, directory = lab.processes(), lab.directory
    except NotBuilt as error:
        print(error, file=sys.stderr)
        return 1
    except CommandFailed as error:  # The lab could not be created.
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
    if leaks := host.left(pids, directory):
        print(f"\nFAILED: the lab was not removed completely: {', '.join(leaks)}", file=sys.stderr)
        return 1
    _write(demo.output, metrics)
    print(
        f"\nThe lab has been removed. Measurements are in {demo.output.relative_to(PROJECT)}. "
        f"Total time: {time.monotonic() - started:.0f} s."
    )
    return 0


def _write(path: Path, figures: Measured) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps(figures.as_json(), indent=2) + "\n")


if __name__ == "__main__":
    sys.exit(main())
