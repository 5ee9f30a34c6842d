"""The plan, the progress and the result of a guided command, which the console shows.

A command writes its record only if `RECORD_VARIABLE` names a file. The agent of the same host reads it.
"""

from typing import Any

import msgspec

RECORD_VARIABLE = "KAGE_RECORD_FILE"
PHRASE_SUFFIX = ".json"  # The file with this suffix has the text of a progress file as a `Line`.
# The rows of a plan's overview, on a terminal and in the console.
TOPICS = ("erased", "source", "downtime", "standbys", "unreplicated", "check")


class Line(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A text for the operator. A reader that cannot render `phrase` shows the English `text`."""

    text: str
    phrase: dict[str, Any] | None = None
    topic: str = ""  # One of `TOPICS`, for a line that belongs in the plan's overview.
    later_topic: str = ""  # Release 0.7.0 has stored most topics here.


class StepRecord(msgspec.Struct, kw_only=True):
    """One step of a plan."""

    summary: Line
    state: str  # "already-done" | "pending" | "running" | "done" | "failed"
    details: list[Line] = []
    toml: str = ""  # The tables that the step adds to the configuration.


class Failure(msgspec.Struct, frozen=True, kw_only=True):
    """The error that has ended a command."""

    cause: Line
    hint: Line | None = None
    field: str = ""  # The field of the request that is at fault, such as "vip" or "disks.db-01".
    is_malformed: bool = False  # The field's value has the wrong syntax.


class RunRecord(msgspec.Struct, kw_only=True):
    """The state of one run of `kage protect` or `kage unprotect`."""

    notes: list[Line] = []
    steps: list[StepRecord] = []
    # "planned" | "completed" | "needs-attention" | "failed" | "interrupted", or "" before the end.
    outcome: str = ""
    result: list[Line] = []  # The state in which the run has left the service, also after a rollback.
    protected_hierarchy: str = ""  # Set once all steps of `kage protect` are applied.
    problems: list[Line] = []  # These remain although every step was applied.
    closing_notes: list[Line] = []
    failure: Failure | None = None
    repetition_unit: str = ""  # The unit that repeats the command if it is killed during a downtime.
