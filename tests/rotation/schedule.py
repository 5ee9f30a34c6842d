"""Decides which of the expensive tests CI runs on a calendar day. All paths are relative to the checkout.

Invariants:
- A test that belongs to no part runs every day.
- Every other test runs at least once in `PERIOD_DAYS` consecutive days.
- A test or a part that is listed in `RERUN_FILE` runs every day.
"""

import zlib
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import date
from enum import Enum
from pathlib import Path

from tests.changed.selection import matches

PERIOD_DAYS = 3
RERUN_FILE = ".ci/rerun"
# CI prints these two files at its end, and appends the second one to `RERUN_FILE`.
LEFT_OUT_FILE = "build/left-out.log"
FAILED_FILE = "build/rerun.log"


class Unit(Enum):
    """The portion of a part that takes its turn as a whole."""

    PART = "part"
    FILE = "file"  # The tests of a file may build on each other.
    CASE = "case"  # The cases of a matrix are independent. A function with only a few cases is no matrix.


@dataclass(frozen=True)
class Part:
    """A group of tests that rotates. In a pattern, `*` also matches a slash, and a leading `!` excludes."""

    name: str
    unit: Unit
    tests: tuple[str, ...] = ()  # A part without tests is a step of .ci/run.
    turn: int = 0  # Parts with different turns run on different days.


def _lab(*modules: str) -> tuple[str, ...]:
    return tuple(f"tests/lab/test_{module}.py" for module in modules)


_MIRROR_TESTS = _lab("mirror*", "concurrent_writers", "ec2_kernel", "encrypted", "nfs", "restore")
_LAB_TESTS = _lab("disk", "fault_injectors", "image", "kernel_choice", "uml", "write_history")
_CONSOLE_ACCESS = ("guest_view", "login", "request_fuzzing", "secrets", "server", "sessions")
_MATRICES = (
    "tests/aws_faults/*",
    "tests/cli/test_repeated_commands.py",
    "tests/doctor/test_iam_enforcement.py",
    "tests/kits/*/test_faults.py",
    "tests/kits/filesystem/test_real_mounts.py",
    "tests/readiness/test_ranking.py",
    "tests/runtime/test_supervisor.py",
    "tests/simulation/*",
    *(f"!tests/simulation/test_{name}.py" for name in ("outage", "voters", "without_quorum")),
)
# The slow files that take longest, except those on quorum, fencing, upgrades and settings that follow.
_STORIES = (
    *(f"tests/backups/test_snapshot_{name}.py" for name in ("schedule", "stories")),
    "tests/executor/test_overtime.py",
    "tests/gate/test_gate.py",
    "tests/guided/test_overlapping_operations.py",
    "tests/health/incidents/*",
    "tests/kits/databases/test_recovery.py",
    "tests/kits/haproxy/test_updates.py",
    "tests/moves/test_move_returns.py",
    "tests/pools/test_real_agents.py",
    "tests/protect/test_unfinished_protection.py",
    *(f"tests/provision/test_aws_{name}.py" for name in ("setup", "teardown")),
    *(f"tests/systemd/test_{name}.py" for name in ("guarded_units", "outside_clients", "stop_obstacles")),
    *(f"tests/systemd/test_{name}.py" for name in ("unprotect", "used_files")),
    *(f"tests/cluster/{name}/*" for name in ("services", "traffic")),
)
PARTS = (
    Part("mirror", Unit.FILE, _MIRROR_TESTS),
    Part("lab", Unit.PART, _LAB_TESTS),
    Part("terraform", Unit.PART, ("tests/terraform/*",), turn=1),
    Part("ansible", Unit.PART, ("tests/ansible/*",), turn=2),
    Part("mysql", Unit.PART),
    # The tests of who may see and do what run every day.
    Part(
        "console", Unit.FILE, ("tests/console/*", *(f"!tests/console/test_{n}.py" for n in _CONSOLE_ACCESS))
    ),
    Part("packages", Unit.FILE, ("tests/packaging/*", "!tests/packaging/test_upgrading.py")),
    Part("stories", Unit.FILE, _STORIES),
    Part("lowest", Unit.PART, turn=2),
    Part("simulation", Unit.PART),  # The first 300 seeds run every day.
    Part("matrices", Unit.CASE, _MATRICES),
)
MIN_MATRIX_CASES = PERIOD_DAYS  # Each function thus runs every day, with some of its cases.


@dataclass(frozen=True)
class Schedule:
    """The rotation of one checkout on one day."""

    day: date
    reruns: frozenset[str] = frozenset()

    @classmethod
    def load(cls, root: Path, day: date) -> Schedule:
        """Read the reruns of the checkout `root`."""
        lines = map(str.strip, (root / RERUN_FILE).read_text().splitlines())
        return cls(day, frozenset(line for line in lines if line and not line.startswith("#")))

    def runs_whole(self, part: Part) -> bool:
        """Return whether all of a part runs on this day."""
        return part.name in self.reruns or (part.unit is Unit.PART and self._is_due(part.turn))

    def find_left_out(self, test_ids: Iterable[str]) -> dict[str, Part]:
        """Return the pytest node ids that do not run on this day, each with its part."""
        members = defaultdict[Part, list[str]](list)
        for test_id in test_ids:
            if part := find_part(test_id):
                members[part].append(test_id)
        return {
            test_id: part
            for part, tests in members.items()
            if not self.runs_whole(part)
            for test_id in self._find_waiting(part, tests)
        }

    def _find_waiting(self, part: Part, tests: list[str]) -> Iterable[str]:
        groups = defaultdict[str, list[str]](list)
        for test_id in tests:
            groups[name_for_rerun(test_id, part)].append(test_id)
        for position, (name, group) in enumerate(sorted(groups.items())):
            if any(map(self._is_rerun, group)) or (part.unit is Unit.FILE and self._is_due(position)):
                continue
            if part.unit is not Unit.CASE:
                yield from group
            elif len(group) >= MIN_MATRIX_CASES:
                first_turn = zlib.crc32(name.encode())  # Otherwise, one day would get every first case.
                yield from (case for turn, case in enumerate(group, first_turn) if not self._is_due(turn))

    def _is_rerun(self, test_id: str) -> bool:
        """Return whether `RERUN_FILE` lists a test, its function or its file."""
        return not self.reruns.isdisjoint((test_id, test_id.partition("[")[0], test_id.partition("::")[0]))

    def _is_due(self, turn: int) -> bool:
        return turn % PERIOD_DAYS == self.day.toordinal() % PERIOD_DAYS


def find_part(test_id: str) -> Part | None:
    """Return the part that contains a test, or None if the test never rotates."""
    path = test_id.partition("::")[0]
    return next((part for part in PARTS if matches(path, part.tests)), None)


def name_for_rerun(test_id: str, part: Part) -> str:
    """Return the line of `RERUN_FILE` that keeps a test selected: its part, its file or its function."""
    if part.unit is Unit.PART:
        return part.name
    return test_id.partition("[" if part.unit is Unit.CASE else "::")[0]
