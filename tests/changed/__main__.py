"""Run the lint rules, the type checks and the tests that are closest to the changed files."""

import argparse
import os
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from tests.changed.selection import Selection, SelectionError, changed_files, default_base, select

TIMEOUT_S = 3_600.0  # For each command. A change of the shared fixtures selects all quick tests.
MAX_NAMES = 3  # The summary counts the files of a directory if it has more than this number.
GUESTS = ("tests/lab/", "tests/terraform/")  # These directories contain no quick or slow test.
CLUSTERS = "tests/cluster/"
LEFT_TO_CI = (
    "all other quick and slow tests, the virtual machine and Terraform tests, the simulation and the demo"
)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.changed", description=__doc__)
    parser.add_argument("--base", help="the revision to compare with (default: the upstream branch, or main)")
    parser.add_argument("--list", action="store_true", help="print the selection, and run nothing")
    args, root = parser.parse_args(), Path.cwd()
    base = args.base or default_base(root)
    try:
        changed = changed_files(root, base)
    except SelectionError as error:
        parser.error(f"{error}\nRun this in a git clone, and set BASE to a revision that it contains.")
    if not changed:
        print(f"No file has changed since {base}. Set BASE to compare with an earlier revision.")
        return 0
    selection = select(root, changed)
    print(f"Changed since {base}: {summarize(changed)}", *describe(selection), sep="\n", flush=True)
    if args.list:
        return 0
    failed = [name for name, arguments in commands(selection) if not _passes(arguments)]
    print(f"Failed: {', '.join(failed)}" if failed else f"Passed. Left to CI: {LEFT_TO_CI}")
    return 1 if failed else 0


def describe(selection: Selection) -> Iterator[str]:
    """Yield the lines that say what runs, and what does not."""
    guests = {test for test in selection.own | selection.related if test.startswith(GUESTS)}
    yield f"Checks: ruff{', mypy' if selection.types else ''}"
    for title, paths in (
        ("Quick and slow tests", selection.own - guests),
        ("Only the quick tests", selection.related - guests),
        ("No test was found for", selection.unmatched),
        ("Affected, but left to `make test-lab` and `make gate`", guests),
    ):
        if paths:
            yield f"{title}: {summarize(paths)}"
    yield f"Left to CI: {LEFT_TO_CI}"


def summarize(paths: Iterable[str]) -> str:
    """Return the paths as a list, in which the many files of a directory are only counted."""
    by_directory = defaultdict[str, list[str]](list)
    for path in sorted(paths):
        by_directory[path.rpartition("/")[0] or "."].append(path)
    return ", ".join(
        f"{directory} ({len(files)} files)" if len(files) > MAX_NAMES else ", ".join(files)
        for directory, files in by_directory.items()
    )


def commands(selection: Selection) -> Iterator[tuple[str, list[str]]]:
    """Yield the name of each command, and its arguments for `python -m`."""
    yield "ruff format", ["ruff", "format", "--check", "."]
    yield "ruff check", ["ruff", "check", "."]
    if selection.types:
        yield "mypy", ["mypy"]
    tests = sorted(test for test in selection.own | selection.related if not test.startswith(GUESTS))
    # Real clusters self-fence when other tests starve them, and the tests of a file share one cluster.
    clusters = [test for test in tests if test.startswith(CLUSTERS)]
    others = [test for test in tests if test not in clusters]
    for name, files, distribution in (
        ("tests", others, "worksteal"),
        ("cluster tests", clusters, "loadfile"),
    ):
        if files:
            workers = min(len(files), (os.cpu_count() or 1) + 1)
            options = [
                "-q",
                "-p",
                "tests.changed.plugin",
                f"--numprocesses={workers}",
                "--dist",
                distribution,
            ]
            with_slow = [f"--with-slow={test}" for test in files if test in selection.own]
            yield name, ["pytest", *options, *with_slow, *files]


def _passes(arguments: list[str]) -> bool:
    code = subprocess.run([sys.executable, "-m", *arguments], timeout=TIMEOUT_S, check=False).returncode
    return code == 0 or (arguments[0] == "pytest" and code == pytest.ExitCode.NO_TESTS_COLLECTED)


if __name__ == "__main__":
    sys.exit(main())
