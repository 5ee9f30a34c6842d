"""Say which tests must still pass before a release, run them, and record their passes in .ci/passes."""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

from tests.changed.selection import SelectionError
from tests.gate import record
from tests.gate.inputs import Inputs
from tests.gate.plan import ENVIRONMENT, KERNEL_VARIABLES, STAGES, Case, Stage, Unit, build_units

PYTEST = (sys.executable, "-m", "pytest", "-p", "tests.gate.plugin")
MAX_NAMES = 12  # The summary names the files of a stage if there are no more than this number.


def collect(paths: list[str], scratch: Path) -> list[Case]:
    """Return the tests in `paths`, or exit if some of them cannot be collected."""
    argv = (*PYTEST, "--collect-only", "-qq", f"--gate-list={scratch}", *paths)
    done = subprocess.run(argv, env=os.environ | ENVIRONMENT, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        sys.exit(f"{done.stdout[-4_000:]}\ngate: the tests cannot be collected, so none of them has run.")
    return [Case(**fields) for fields in json.loads(scratch.read_text())]


def load(root: Path, units: list[Unit]) -> list[record.Entry]:
    """Update the units from the record and the journal, and return the new lines of the record."""
    entries = defaultdict[tuple[str, str], list[record.Entry]](list)
    for entry in record.read_entries(root):
        entries[entry.path, entry.run].append(entry)
    results = record.read_results(root)
    for unit in units:
        unit.load(entries[unit.path, unit.run], results)
    collected = {unit.path for unit in units}
    others = (
        lines for (path, _), lines in entries.items() if path not in collected and (root / path).exists()
    )
    return [entry for lines in (*others, *map(Unit.to_entries, units)) for entry in lines]


def group_due(units: list[Unit]) -> dict[tuple[Stage, str], list[Unit]]:
    """Return the units that are due, by stage and kernel, and each group's longest first."""
    groups = defaultdict[tuple[Stage, str], list[Unit]](list)
    for unit in sorted(filter(Unit.list_due, units), key=lambda u: (STAGES.index(u.stage), -u.estimate_s())):
        groups[unit.stage, unit.kernel].append(unit)
    return groups


def count_workers(stage: Stage, units: list[Unit]) -> int:
    """Return the number of files that run at once."""
    return max(1, min(len(units), int(stage.workers_per_core * (os.process_cpu_count() or 1))))


def report(units: list[Unit]) -> bool:
    """Print what is due and its estimated time. Return whether everything has passed."""
    total_s = guessed_s = 0.0
    for (stage, kernel), due in group_due(units).items():
        work_s = sum(map(Unit.estimate_s, due))
        seconds = max(due[0].estimate_s(), work_s / count_workers(stage, due))
        total_s += seconds
        guessed_s += seconds * sum(unit.estimate_s() for unit in due if unit.seconds is None) / (work_s or 1)
        cases, name = sum(len(unit.list_due()) for unit in due), f"{stage.name} {kernel and f'({kernel})'}"
        print(f"{name:30}{len(due):5} files{cases:7} cases{seconds / 60:6.0f} min")
        for unit in due if len(due) <= MAX_NAMES else ():
            print(f"    {unit.path}: {len(unit.list_due())} of {len(unit.cases)}")
    functions = {case.id.partition("[")[0] for unit in units for case in unit.cases}
    waiting = {case.id.partition("[")[0] for unit in units for case in unit.list_due()}
    rest = f"The others need about {total_s / 60:.0f} min, of which {guessed_s / 60:.0f} are a guess."
    passed = f"{len(functions - waiting)} of {len(functions)} test functions have passed"
    print(f"gate: {passed}. {rest if waiting else 'Nothing is due.'}", flush=True)
    return not waiting


def run(root: Path, units: list[Unit], scratch: Path) -> None:
    """Run the tests that are due. Continue after a failure, but not after Ctrl-C."""
    # pytest also receives Ctrl-C, and needs time to stop its guests.
    interrupts = list[int]()
    signal.signal(signal.SIGINT, lambda number, _frame: interrupts.append(number))
    selected = {(unit.path, unit.run): unit.select() for unit in units}
    for (stage, kernel), due in group_due(units).items():
        workers = count_workers(stage, due)
        options = [f"--gate-select={scratch}", f"--gate-kernel={kernel}"]
        if workers > 1:
            options += [f"--numprocesses={workers}", "--dist=loadfile", "--no-loadscope-reorder"]
        for session in [due] if workers > 1 else [[unit] for unit in due]:
            if interrupts:
                return
            print(f"\ngate: {stage.name} {kernel}", flush=True)
            scratch.write_text(
                json.dumps([test for unit in session for test in selected[unit.path, unit.run]])
            )
            argv = (*PYTEST, *options, *dict.fromkeys(unit.path for unit in session))
            subprocess.run(argv, env=os.environ | ENVIRONMENT | KERNEL_VARIABLES.get(kernel, {}), check=False)
            record.write_entries(root, load(root, units))


def main() -> int:
    """Return 0 only if none of the selected tests is due at the end."""
    parser = argparse.ArgumentParser(prog="python -m tests.gate", description=__doc__)
    parser.add_argument(
        "paths", nargs="*", default=["tests"], help="test files or directories (default: all)"
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--list", action="store_true", help="only say what is due")
    mode.add_argument("--record", action="store_true", help="also record the passes of CI, but run nothing")
    mode.add_argument("--again", action="store_true", help="also run the tests that have passed")
    arguments, root = parser.parse_args(), Path.cwd()
    if unknown := [path for path in arguments.paths if not Path(path).exists()]:
        parser.error(f"no such file or directory: {', '.join(unknown)}")
    try:
        inputs = Inputs(root)
    except SelectionError as error:
        parser.error(f"{error}\nRun this in a git clone.")
    with tempfile.TemporaryDirectory() as directory:
        scratch = Path(directory, "tests.json")
        units = build_units(collect(arguments.paths, scratch), inputs)
        entries = load(root, units)
        if not arguments.list:
            record.write_entries(root, entries)
        for unit in units if arguments.again else ():
            unit.passed.clear()
        if (is_complete := report(units)) or arguments.list or arguments.record:
            return 0 if is_complete else 1
        run(root, units, scratch)
    # An input may have been edited during the run.
    units = build_units({case for unit in units for case in unit.cases}, Inputs(root))
    load(root, units)
    print()
    return 0 if report(units) else 1


if __name__ == "__main__":
    sys.exit(main())
