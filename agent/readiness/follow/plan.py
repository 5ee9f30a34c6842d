"""Chooses the files that a standby copies or removes by itself. The functions are pure.

Invariants:
- Only a covered file whose standby's version is an earlier one of the owner's is replaced or removed.
- An offered file counts as covered only if the nodes have agreed on it, or if it may be new.
- Either all changes of the owner are copied, or none, because no node has run with a part of them.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from agent.api.requests.files import Change
from agent.readiness.comparison.history import Verdict
from agent.readiness.comparison.versions import MISSING


class Plan(NamedTuple):
    """The files to copy, or the files that prevent a copy."""

    copies: list[str]
    conflicts: list[str]  # The standby's file is no earlier version of the owner's changed one.
    uncovered: list[str]  # The application needs the changed file, which must not be copied.


def select_agreed(offered: Mapping[str, bool], verdicts: Mapping[str, Verdict]) -> list[str]:
    """Return the differing files of an owner's offer that count as covered."""

    def is_agreed(path: str) -> bool:
        change, owner, standby = verdicts[path]
        if owner.version.is_agreed and standby.version.is_agreed:
            return True
        # If the standby has an earlier version of the owner's file, that version was copied to it.
        return change is Change.OWNER and (standby.digest != MISSING or offered[path])

    return [path for path in offered if path in verdicts and is_agreed(path)]


def choose(changes: Mapping[str, Change], covered: Collection[str], needed: Collection[str]) -> Plan:
    """Return the plan for the differences `changes`. Those outside `covered` and `needed` are irrelevant."""

    def select(paths: Collection[str], *causes: Change) -> list[str]:
        return sorted(path for path in paths if changes.get(path) in causes)

    conflicts = select(covered, Change.CONFLICT, Change.UNAGREED)
    # A needed file on which the nodes have never agreed, such as each host's own key, is meant to differ.
    uncovered = select(set(needed).difference(covered), Change.OWNER, Change.CONFLICT)
    return Plan([] if conflicts or uncovered else select(covered, Change.OWNER), conflicts, uncovered)
