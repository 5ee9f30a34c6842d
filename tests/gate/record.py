"""The two files of the gate: the committed record of the passes, and this checkout's journal of results.

Every run appends to the journal, so an interruption loses nothing. Only the gate's command writes the record.
"""

import json
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

RECORD_FILE = ".ci/passes"
JOURNAL_FILE = "build/gate/results.jsonl"
HEADER = """\
# The tests that have passed. `make gate` writes this file, and docs/development/long-tests.md describes it.
# File, suite or kernel, digest of the inputs and the cases, bitmap of the passed cases, seconds per case.
"""


class Result(NamedTuple):
    """A line of the journal."""

    inputs: str  # The digest of the test file's inputs.
    kernel: str
    test: str
    passed: bool
    seconds: float


class Entry(NamedTuple):
    """A line of the record."""

    path: str
    run: str
    digest: str
    passed: int  # One bit for each case, in the order of their ids.
    seconds: float

    def __str__(self) -> str:
        return f"{self.path} {self.run} {self.digest} {self.passed:x} {self.seconds:.3g}\n"


def append_result(root: Path, result: Result) -> None:
    """Append a result in one write, because CI runs several sessions at once."""
    path = root / JOURNAL_FILE
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        file.write("\n" + json.dumps(result))  # The leading newline ends a line that a crash has cut short.


def read_results(root: Path) -> dict[tuple[str, str, str], Result]:
    """Return the last result of each test, by its inputs, its kernel and its id."""
    results = []
    for line in _read_lines(root / JOURNAL_FILE):
        with suppress(json.JSONDecodeError):  # A crash has cut this line short.
            results.append(Result(*json.loads(line)))
    return {(result.inputs, result.kernel, result.test): result for result in results}


def read_entries(root: Path) -> list[Entry]:
    """Return the lines of the record. After a merge, it may have several for one file and suite."""
    entries = []
    for number, line in enumerate(_read_lines(root / RECORD_FILE), 1):
        if line and not line.startswith("#"):
            try:
                path, run, digest, passed, seconds = line.split()
                entries.append(Entry(path, run, digest, int(passed, 16), float(seconds)))
            except ValueError:
                raise SystemExit(f"gate: line {number} of {RECORD_FILE} is damaged. Delete it.") from None
    return entries


def write_entries(root: Path, entries: Iterable[Entry]) -> None:
    """Replace the record atomically, because the gate can be killed at any time."""
    new = (root / JOURNAL_FILE).with_name("passes.new")
    new.parent.mkdir(parents=True, exist_ok=True)
    new.write_text(HEADER + "".join(map(str, sorted(set(entries)))))
    new.replace(root / RECORD_FILE)


def _read_lines(path: Path) -> list[str]:
    return path.read_text().splitlines() if path.exists() else []
