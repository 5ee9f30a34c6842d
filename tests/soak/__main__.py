"""Mix faults with administration on a real cluster, and check what its client, CLI and webhook observe."""

import argparse
import math
import random
import shlex
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from tests.packaging import build_cache
from tests.released.checkout import PREVIOUS_RELEASE, ROOT, VERSIONS
from tests.soak import schedule
from tests.soak.checkers import Limits
from tests.soak.history import Write
from tests.soak.hosts import Containers, Guests
from tests.soak.runner import Runner, Settings
from tests.support import reset_guard

RELEASES = {VERSIONS[PREVIOUS_RELEASE]: PREVIOUS_RELEASE}
GUEST_SLOWDOWN = 5.0


def _create_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.soak", description=__doc__)
    add = parser.add_argument
    add("--hours", type=float, default=1.0, help="begin no step of a seed after this time")
    add("--seed", type=int, default=random.randrange(10**6), help="generate the schedule from this seed")
    add("--schedule", help="run these steps instead, such as reboot@standby,switchover+cut-power:2.5")
    add("--guests", action="store_true", help="use virtual machines with a mirror instead of containers")
    add("--release", choices=RELEASES, help="test the last release instead of this source tree")
    add("--package", type=Path, help="install this Debian package instead of building one")
    add("--slowdown", type=float, help=f"multiply the time limits (default: 1, in guests {GUEST_SLOWDOWN:g})")
    add("--dead-after", type=int, metavar="SECONDS", help="lengthen the cluster's lease on a busy host")
    add("--keep-going", action="store_true", help="continue after a violation if the cluster recovers")
    return parser


def main(argv: Sequence[str]) -> int:
    """Run one schedule, and return 1 if a check has failed."""
    parser = _create_parser()
    options = parser.parse_args(argv)
    try:
        fixed = [] if options.schedule is None else schedule.parse(options.schedule)
    except ValueError as error:
        parser.error(f"--schedule: {error}")
    if (package := options.package) is None:
        build = build_cache.released(RELEASES[options.release]) if options.release else build_cache.current()
        (package,) = build.glob("*.deb")
    settings = Settings(
        output=ROOT / "build/soak" / f"{time.strftime('%Y%m%d-%H%M%S')}-{options.seed}",
        limits=Limits().scaled(options.slowdown or (GUEST_SLOWDOWN if options.guests else 1)),
        duration_s=math.inf if fixed else 3_600 * options.hours,
        dead_after_s=options.dead_after,
        keeps_going=options.keep_going,
    )
    print(
        "Fixed schedule" if fixed else f"Seed {options.seed}", f"with logs in {settings.output}", flush=True
    )
    reset_guard.cover()
    with (Guests if options.guests else Containers)(package.resolve()) as hosts:
        runner = Runner(hosts, settings)
        runner.run(fixed or schedule.generate(options.seed))
    writes = sum(bool(write.node) for write in runner.history.select(Write))
    print(
        f"{len(runner.steps)} steps in {runner.history.now() / 60:.1f} minutes, {writes} acknowledged writes"
    )
    print(f"Violations: {len(runner.violations)}")
    if runner.violations:
        steps = ["--schedule", schedule.render(runner.steps)] if runner.steps and not fixed else []
        print("To repeat the run: .venv/bin/python -m tests.soak", shlex.join([*argv, *steps]))
    return int(bool(runner.violations))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
