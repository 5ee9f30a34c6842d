"""Runs the demo, `lab` the one in virtual machines; exit code 0 only if everything held.

Figures go to build/demo.json or build/demo-lab.json.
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
    """A story, where it happens, and where its figures go."""

    lab: Callable[[], L]
    figures: Callable[[], F]
    tell: Callable[[L, F], None]
    output: Path


NAMESPACES = Demo(ClusterLab, story.Figures, story.tell, PROJECT / "build/demo.json")
MACHINES = Demo(
    lambda: Replicated(filesystem="xfs"), mirrored.Figures, mirrored.tell, PROJECT / "build/demo-lab.json"
)
KEPT = Demo(ClusterLab, story.Figures, kept.tell, NAMESPACES.output)  # it leaves no figures
SHOWN = Demo(ClusterLab, story.Figures, kept.show, NAMESPACES.output)
BALANCED = Demo(balanced.lab, story.Figures, balanced.show, NAMESPACES.output)


def main() -> int:
    """Run the demo that is asked for."""
    parser = argparse.ArgumentParser(prog="python -m tests.demo", description=__doc__)
    parser.add_argument("lab", nargs="?", choices=["lab"], help="in virtual machines, with data on a mirror")
    parser.add_argument(
        "--keep",
        action="store_true",
        help="start the cluster alone, and keep it until Ctrl-C, to try things; not with lab",
    )
    parser.add_argument("--console", action="store_true", help="the same, with the console's address")
    parser.add_argument("--web", action="store_true", help="the same as load balancers for three web servers")
    options = parser.parse_args()
    if (options.keep or options.console or options.web) and options.lab:
        parser.error("--keep, --console and --web are for the nodes of this machine alone: leave out lab")
    if options.web:
        if os.geteuid() != 0 or shutil.which("haproxy", path=PATH) is None:
            parser.error("--web needs root, and Debian's package haproxy: sudo make demo WEB=1")
        return run(BALANCED)
    if options.console:
        return run(SHOWN)
    if options.keep:
        return run(KEPT)
    return run(MACHINES) if options.lab else run(NAMESPACES)


def run(demo: Demo[L, F]) -> int:
    """Tell the story in a lab of its own, then make sure that the lab is gone."""
    begun = time.monotonic()
    host = HostState.now()
    for number in (signal.SIGINT, signal.SIGTERM):  # as a job in the background INT is ignored at first
        signal.signal(number, signal.default_int_handler)
    figures = demo.figures()
    print("Making the networks, and a server that takes AWS's place …", flush=True)
    try:
        with demo.lab() as lab:
            try:
                demo.tell(lab, figures)
            except (DemoFailed, CommandFailed, TimedOut, ApiError) as problem:
                print(f"\nFAILED: {problem}\n\n{lab.log_tails()}", file=sys.stderr)
                return 1
            if figures.missed:
                print(f"\nFAILED: {'; '.join(figures.missed)}", file=sys.stderr)
                return 1
            pids, directory = lab.processes(), lab.directory
    except NotBuilt as problem:
        print(problem, file=sys.stderr)
        return 1
    except CommandFailed as problem:  # there is no lab at all
        print(f"\nFAILED: {problem}", file=sys.stderr)
        if os.geteuid() != 0:
            print(
                "This system may keep such namespaces for root, as Ubuntu does: sudo make demo",
                file=sys.stderr,
            )
        return 1
    except KeyboardInterrupt:
        print("\ninterrupted; everything was taken down", file=sys.stderr)
        return 130
    if left := host.left(pids, directory):
        print(f"\nFAILED: left behind: {', '.join(left)}", file=sys.stderr)
        return 1
    _write(demo.output, figures)
    print(
        f"\nNothing is left behind. Figures: {demo.output.relative_to(PROJECT)}. "
        f"{time.monotonic() - begun:.0f} s."
    )
    return 0


def _write(path: Path, figures: Measured) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps(figures.as_json(), indent=2) + "\n")


if __name__ == "__main__":
    sys.exit(main())
