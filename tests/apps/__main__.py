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
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path

from tests.apps.catalogue import APPLICATIONS
from tests.apps.damages import Damage
from tests.apps.layers import InstallationError
from tests.apps.site import Site, StepError
from tests.apps.trial import Report, Trial
from tests.machines.machine import PROJECT, CommandFailedError, WaitTimeoutError
from tests.released.checkout import ReleaseNotFoundError, checkout
from tests.support import capabilities

COLUMNS = ("tried", "caught", "(by a note)", "harmless", "missed", "false alarms", "failed steps")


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
    parser.add_argument("--smoke", action="store_true", help="run the applications and damages of CI")
    options = parser.parse_args()
    if unknown := [name for name in options.applications if name not in APPLICATIONS]:
        parser.error(f"unknown application {unknown[0]}: choose from {', '.join(APPLICATIONS)}")
    options.applications = options.applications or [
        name for name, application in APPLICATIONS.items() if application.smoke_damages or not options.smoke
    ]
    return options


def run_application(name: str, seed: int, product: Path, options: argparse.Namespace) -> Report:
    """Test one application, and save its logs and its report under build/apps."""
    application, report, started = APPLICATIONS[name], Report(name), time.monotonic()
    logs = PROJECT / "build/apps" / f"{options.release or 'tree'}-seed-{seed}" / name
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)

    def announce(text: str) -> None:
        print(f"{name} {time.monotonic() - started:4.0f} s  {text}", flush=True)

    named = list(map(Damage.parse, application.smoke_damages)) if options.smoke else options.damage
    with ExitStack() as cleanup:
        log = cleanup.enter_context((logs / "commands.log").open("w"))
        try:
            Trial(Site(application, product, log, cleanup), report, seed, announce).run(
                options.damages, named, damages_only=options.damages_only
            )
        except (
            StepError,
            InstallationError,
            CommandFailedError,
            WaitTimeoutError,
            subprocess.SubprocessError,
        ) as error:
            report.failures.append(str(error))
    for failure in report.failures:
        announce(f"FAILED: {failure}")
    if not report.passed:
        announce(f"the logs are in {logs}")
    (logs / "report.json").write_text(json.dumps(asdict(report), indent=1))
    return report


def format_table(reports: Sequence[Report]) -> str:
    """Return a table with a row for each application, and their total."""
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
    totals = [sum(column) for column in zip(*rows.values(), strict=True)]
    return "\n".join(
        f"{name:14}" + "".join(f"{cell:>{len(title) + 2}}" for cell, title in zip(row, COLUMNS, strict=True))
        for name, row in [("application", COLUMNS), *rows.items(), ("total", totals)]
    )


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
        reports = [run_application(name, seed, product, options) for name in options.applications]
        print(f"\nSeed {seed}, {options.release or 'the work tree'}\n{format_table(reports)}\n", flush=True)
        passed &= all(report.passed for report in reports)
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
