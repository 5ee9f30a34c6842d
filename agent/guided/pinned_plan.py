"""Ties a guided command to the plan of its dry run, if the agent runs both for a user of the console.

Invariants:
- If `PLAN_VARIABLE` names a file, no step is applied unless the dry run has recorded the same steps there.
"""

import os
import re
from collections.abc import Sequence
from pathlib import Path

import msgspec

from agent.storage.documents import read_document
from agent.storage.stores import StoreKind

PLAN_VARIABLE = "KAGE_PLAN_FILE"
# The data of a running service keeps changing its size, which can also change the unit.
_ESTIMATE = re.compile(r"\b[\d,.]+ (?:(MB|s)|B|[KMGT]iB)\b")


class PinnedPlan(msgspec.Struct):
    """The pending steps of a plan, and the disk that they format on each node."""

    steps: list[str] = []
    disks: dict[str, str] = {}


def load_plan(path: Path) -> PinnedPlan:
    """Return the recorded plan, which has no steps if the file is missing or damaged."""
    return read_document(StoreKind.PINNED_PLAN, path, PinnedPlan).content or PinnedPlan()


def pin_plan(steps: Sequence[str], disks: dict[str, str], *, dry_run: bool) -> bool:
    """Record the plan of a dry run. For any other run, return whether it may apply `steps`."""
    if not (path := os.environ.get(PLAN_VARIABLE)) or not steps:
        return True
    plan = PinnedPlan([ascii(_ESTIMATE.sub(r"\1", step)) for step in steps], disks)
    if dry_run:
        Path(path).write_bytes(msgspec.json.encode(plan))
    return plan == load_plan(Path(path))
