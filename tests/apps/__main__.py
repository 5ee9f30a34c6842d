"""The command behind `make test-apps`. docs/development/applications.md describes it."""

from __future__ import annotations

import argparse
import compileall
import json
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path

from tests.apps.catalogue import APPLICATIONS
from tests.apps.damages import Damage
from tests.apps.layers import InstallationError
from tests.apps.site import Site, StepError
from tests.apps.trial import Report, Trial
from tests.apps.twin import containers
from tests.apps.twin.events import choose_story
from tests.apps.twin.story import Outcome, Story
from tests.apps.twin.workloads import WORKLOADS
from tests.machines.machine import PROJECT, CommandFailedError, WaitTimeoutError
from tests.released.checkout import ReleaseNotFoundError, checkout
from tests.support import capabilities

COLUMNS = ("tried", "caught", "(by a note)", "harmless", "missed", "false alarms", "failed steps")
TWIN_COLUMNS = ("events", "worse", "requests", "failed", "lost writes", "failed on the twin")
STEP_ERRORS = (StepError, InstallationError, CommandFailedError, WaitTimeoutError, subprocess.SubprocessError)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.apps", description=__doc__)
    parser.add_argument("applications", nargs="*", help=f"default: all of {', '.join(APPLICATIONS)}")
    parser.add_argument("--seed", type=int, action="append", help="may be repeated (default: 1)")
    parser.add_argument("--damages", type=int, default=10, help="for each application (default: 10)")
    parser.add_argument(
        "--damage",
        type=Damage.parse,
        action="append",
        default=[],
        metavar="KIND:TARGET",
        help="apply this damage instead of the seeded ones; may be repeated",
    )
    parser.add_argument("--damages-only", action="store_true", help="skip the life cycle after kage protect")
    parser.add_argument("--release", metavar="COMMIT", help="run this commit's product, not the work tree's")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--smoke", action="store_true", help="run the applications, damages and story of CI")
    mode.add_argument("--twin", action="store_true", help=f"compare {', '.join(WORKLOADS)} with a plain host")
    parser.add_argument(
        "--event", action="append", choices=containers.CONTAINER_EVENTS, help="may be repeated (default: all)"
    )
    options = parser.parse_args()
    if options.event and not options.twin:
        parser.error("--event needs --twin")
    known = WORKLOADS if options.twin else APPLICATIONS
    if unknown := [name for name in options.applications if name not in known]:
        parser.error(f"unknown application {unknown[0]}: choose from {', '.join(known)}")
    options.applications = options.applications or [
        name for name in known if not options.smoke or APPLICATIONS[name].smoke_damages
    ]
    return options


def start_logs(name: str, seed: int, options: argparse.Namespace) -> tuple[Path, Callable[[str], None]]:
    """Return an empty directory for the logs of a run, and a function that prints its progress."""
    started = time.monotonic()
    logs = PROJECT / "build/apps" / f"{options.release or 'tree'}-seed-{seed}" / name
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)

    def announce(text: str) -> None:
        print(f"{name} {time.monotonic() - started:4.0f} s  {text}", flush=True)

    return logs, announce


def run_story(seed: int, product: Path, options: argparse.Namespace) -> bool:
    """Compare the applications with their twins, print the table, and return whether none was worse off."""
    logs, announce = start_logs("twin", seed, options)
    services = containers.plan_services(options.applications)
    outcomes = list[Outcome]()
    is_complete = False
    with ExitStack() as cleanup:
        log = cleanup.enter_context((logs / "commands.log").open("w"))
        try:
            site = Site(containers.combine(services), product, log, cleanup, has_twin=True)
            containers.set_up(site, services)
            announce(f"protected; the logs are in {logs}")
            story = Story(site, services, announce)
            outcomes = story.outcomes
            story.run(choose_story(seed, options.event or containers.CONTAINER_EVENTS))
            is_complete = True
        except STEP_ERRORS as error:
            announce(f"FAILED: {error}")
    (logs / "report.json").write_text(json.dumps(list(map(asdict, outcomes)), indent=1))
    rows = {name: [0] * len(TWIN_COLUMNS) for name in options.applications}
    for outcome in outcomes:
        cells = (1, bool(outcome.faults), outcome.answered, outcome.failed, outcome.lost, outcome.twin_failed)
        for index, cell in enumerate(cells):
            rows[outcome.service][index] += cell
    print_table(TWIN_COLUMNS, rows, seed, options)
    return is_complete and not any(outcome.faults for outcome in outcomes)


def run_application(name: str, seed: int, product: Path, options: argparse.Namespace) -> Report:
    """Test one application, and save its logs and its report under build/apps."""
    application = APPLICATIONS[name]
    report = Report(name)
    logs, announce = start_logs(name, seed, options)
    has_twin = options.smoke and bool(application.smoke_events)
    named = list(map(Damage.parse, application.smoke_damages)) if options.smoke else options.damage
    with ExitStack() as cleanup:
        log = cleanup.enter_context((logs / "commands.log").open("w"))
        try:
            Trial(Site(application, product, log, cleanup, has_twin=has_twin), report, seed, announce).run(
                options.damages, named, damages_only=options.damages_only
            )
        except STEP_ERRORS as error:
            report.failures.append(str(error))
    for failure in report.failures:
        announce(f"FAILED: {failure}")
    if not report.passed:
        announce(f"the logs are in {logs}")
    (logs / "report.json").write_text(json.dumps(asdict(report), indent=1))
    return report


def run_damages(seed: int, product: Path, options: argparse.Namespace) -> bool:
    """Test each application's damages, print the table, and return whether all have passed."""
    reports = [run_application(name, seed, product, options) for name in options.applications]
    rows = {
        report.application: (
            len(report.outcomes),
            report.count("caught", "noted"),
            report.count("noted"),
            report.count("harmless"),
            report.count("missed"),
            len(report.false_alarms),
            len(report.failures),
        )
        for report in reports
    }
    print_table(COLUMNS, rows, seed, options)
    return all(report.passed for report in reports)


def print_table(
    columns: Sequence[str], rows: Mapping[str, Sequence[int]], seed: int, options: argparse.Namespace
) -> None:
    """Print a table with a row for each application, and their total."""
    totals = [sum(column) for column in zip(*rows.values(), strict=True)]
    table = "\n".join(
        f"{name:14}" + "".join(f"{cell:>{len(title) + 2}}" for cell, title in zip(row, columns, strict=True))
        for name, row in [("application", columns), *rows.items(), ("total", totals)]
    )
    print(f"\nSeed {seed}, {options.release or 'the work tree'}\n{table}\n", flush=True)


def main() -> int:
    options = parse_arguments()
    programs = map(capabilities.program, ("apt-get", "mkfs.ext4", "ps"))
    if reason := capabilities.missing(capabilities.SYSTEMD, capabilities.LOOP_DEVICES, *programs):
        sys.exit(f"this test {reason}")
    try:
        product = checkout(options.release) if options.release else PROJECT
    except ReleaseNotFoundError as error:
        sys.exit(str(error))
    for package in ("agent", "recovery_kits"):  # Otherwise, each host would compile them for itself.
        compileall.compile_dir(product / package, quiet=1)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    passed = True
    for seed in options.seed or [1]:
        passed &= (run_story if options.twin else run_damages)(seed, product, options)
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
