"""Writes the record from which the console shows a run. Without `RECORD_VARIABLE`, nothing is written.

Invariants:
- A record that cannot be written fails no command.
- The first failure is kept, because the callers add only context to it.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from agent.api.reports.run_record import RECORD_VARIABLE, Failure, RunRecord, StepRecord
from agent.guided.hosts.run_records import load_record
from agent.system.files.atomic_file import replace_file
from agent.terminal.sentences import to_line, to_lines

# The fields of a request whose names differ from those of the arguments.
_FIELDS = {"SERVICE": "units", "--mirror": "disks"}


@contextmanager
def _edit() -> Iterator[RunRecord]:
    path = os.environ.get(RECORD_VARIABLE)
    record = None
    if path:
        with suppress(OSError):
            record = load_record(Path(path))
    record = record or RunRecord()
    yield record
    if path:
        with suppress(OSError):
            replace_file(Path(path), msgspec.json.encode(record))


def record_plan(notes: Sequence[str], steps: Sequence[StepRecord]) -> None:
    """Record a plan. A second plan of one run, or that of a repetition, follows the applied steps."""
    with _edit() as record:
        if applied := [step for step in record.steps if step.state == "done"]:
            pending = [step for step in steps if step.state == "pending"]
            repeated = {step.summary.text for step in pending}
            record.steps = [step for step in applied if step.summary.text not in repeated] + pending
        else:
            record.notes = to_lines(*notes)
            record.steps = list(steps)


@contextmanager
def recording_step() -> Iterator[None]:
    """Record that the next pending step runs during the block, and how it ends."""
    _change_state("pending", "running")
    try:
        yield
    except BaseException:
        _change_state("running", "failed")
        raise
    _change_state("running", "done")


def record_unfinished_step() -> None:
    """Record that the running step has failed, although the run continues."""
    _change_state("running", "failed")


def _change_state(old: str, new: str) -> None:
    with _edit() as record:
        if step := next((step for step in record.steps if step.state == old), None):
            step.state = new


def record_repetition(unit: str) -> None:
    """Record the unit that continues the run if the command is killed."""
    with _edit() as record:
        record.repetition_unit = unit


def record_cause(text: str, hint: str = "", field: str = "") -> None:
    """Record the cause of a failure, which a rollback may still follow."""
    with _edit() as record:
        failure = Failure(cause=to_line(text), hint=to_line(hint) if hint else None, field=field)
        record.failure = record.failure or failure


def record_rollback(result: Sequence[str]) -> None:
    """Record the sentences that describe the service after a rollback."""
    with _edit() as record:
        record.result = to_lines(*result)


def record_result(
    result: Sequence[str], problems: Sequence[str], notes: Sequence[str], *, hierarchy: str = ""
) -> None:
    """End the record of a run that has applied all of its steps, and has thereby protected `hierarchy`."""
    with _edit() as record:
        record.protected_hierarchy = hierarchy
        record.outcome = "needs-attention" if problems else "completed"
        record.result = to_lines(*result)
        record.problems = to_lines(*problems)
        record.closing_notes = to_lines(*notes)


def record_test_start() -> None:
    """Reopen a completed record, so that a test that fails or is killed does not appear as a success."""
    with _edit() as record:
        record.outcome = ""


def record_test_result(result: Sequence[str], problems: Sequence[str], notes: Sequence[str]) -> None:
    """End the record with the result of the test, which replaces the verdict from before the moves."""
    with _edit() as record:
        record.outcome = "needs-attention" if problems else "completed"
        record.result = to_lines(*result)
        record.problems = to_lines(*problems)
        record.closing_notes += [note for note in to_lines(*notes) if note not in record.closing_notes]


def record_end(outcome: str, problems: Sequence[str] = ()) -> None:
    """End the record of a dry run, or of a run that has failed or was interrupted."""
    with _edit() as record:
        record.outcome = record.outcome or outcome
        record.problems += to_lines(*problems)


def record_malformed(argument_name: str, cause: str) -> None:
    """End the record of a command whose arguments the parser has rejected."""
    argument = argument_name.partition("/")[0]
    field = _FIELDS.get(argument, argument.removeprefix("--").replace("-", "_"))
    with _edit() as record:
        record.failure = Failure(cause=to_line(cause), field=field, is_malformed=bool(field))
        record.outcome = "failed"
