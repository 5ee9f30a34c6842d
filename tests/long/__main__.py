"""Run slices of the long tests in the current checkout, and resume where an earlier run stopped."""

import argparse
import signal
import subprocess
import sys
from pathlib import Path

from tests.long.progress import Progress, digest_sources
from tests.long.slices import MARKERS, SLICES, build_environment


def run_slices(records: list[Path]) -> None:
    """Run each incomplete slice in its own pytest process. Continue after a failure, but not after Ctrl-C."""
    # pytest also receives Ctrl-C, and needs time to stop its guests.
    interrupts = list[int]()
    signal.signal(signal.SIGINT, lambda number, _frame: interrupts.append(number))
    for record in records:
        progress = Progress.load(record)
        if progress.complete or interrupts:
            continue
        print(f"\nslice {record.stem} ({progress.describe()})", flush=True)
        options = ("-p", "tests.long.plugin", f"--slice-record={record}", "-s", "-m", MARKERS)
        environment = build_environment(record.stem)
        subprocess.run((sys.executable, "-m", "pytest", *options), env=environment, check=False)


def main() -> int:
    """Run or list the selected slices. Return 0 only if all of them have passed, or were only listed."""
    parser = argparse.ArgumentParser(prog="python -m tests.long", description=__doc__)
    parser.add_argument("slices", nargs="*", metavar="SLICE", help="the slices to run (default: all)")
    parser.add_argument("--list", action="store_true", help="show each slice's progress, and run nothing")
    parser.add_argument("--run", help="the run to start or resume (default: a digest of the source files)")
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.slices if name not in SLICES]:
        parser.error(f"unknown slice {', '.join(unknown)}; choose from {', '.join(SLICES)}")
    try:
        directory = Path.cwd() / "build/long" / (arguments.run or digest_sources(Path.cwd()))
    except subprocess.CalledProcessError:
        parser.error("git cannot list the source files; name the run with --run")
    records = [directory / f"{name}.json" for name in arguments.slices or SLICES]
    if not arguments.list:
        run_slices(records)
    print(f"\nProgress of run {directory.name}:")
    for record in records:
        print(f"  {record.stem:20}{Progress.load(record).describe()}")
    return 0 if arguments.list or all(Progress.load(record).complete for record in records) else 1


if __name__ == "__main__":
    sys.exit(main())
