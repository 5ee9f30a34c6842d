"""Shows a plan of steps, asks for confirmation, and applies the steps that are not done yet.

A guided subcommand first inspects the current state and describes each change as a `Step`. Because every run
inspects the state again, repeating an interrupted subcommand continues it.

Invariants:
- No step is applied with `--dry-run`, or without either `--yes` or a confirmation.
- No step is applied after an earlier step has raised an error.
"""

import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from enum import Enum
from functools import partial
from itertools import chain
from textwrap import indent
from typing import Literal, Protocol

from agent.api.errors import ApiError
from agent.api.reports.run_record import StepRecord
from agent.core.text.phrases import message
from agent.guided import recording
from agent.guided.options import PlanOptions
from agent.guided.pinned_plan import pin_plan
from agent.system.text import sanitize
from agent.terminal import exits
from agent.terminal.output import print_error, print_json_line, print_line, read_line
from agent.terminal.sentences import Paragraph, Sentence, to_line, to_lines

_SIGNALS = (signal.SIGINT, signal.SIGHUP, signal.SIGTERM)
_REPEAT_HINT = "fix the cause and run the same command again; it skips the steps that are done"
UNFINISHED = object()  # The result of a step that has reported its own failure, and lets the plan continue.


class StepError(Exception):
    """A step cannot be planned or applied. `hint` is the next step for the operator.

    `field` names the entry of the console's form that is at fault.
    """

    def __init__(self, text: str, hint: str = "", code: int = exits.REFUSED, *, field: str = "") -> None:
        super().__init__(text)
        self.text, self.hint, self.code = text, hint, code
        self.field = field

    def report(self) -> int:
        """Print the error to stderr, and return the exit code."""
        print_error(self.text, self.hint)
        return self.code


@dataclass(frozen=True)
class Step:
    """One change in a plan. `summary` is a noun phrase, such as "DynamoDB table kagemusha-shop"."""

    summary: str
    apply: Callable[[], object]  # Raises StepError or OSError. Any result but UNFINISHED means success.
    done: bool = False  # The change is already in effect, so `apply` is not called.
    mark: Literal["+", "~"] = "+"  # "+" adds something, and "~" changes something that exists.
    detail: str = ""  # Lines that the plan shows below the summary of a pending step.
    formats: tuple[tuple[str, str], ...] = ()  # The node and the path of each disk that the step formats.

    @property
    def heading(self) -> str:
        """Return the line that stands for the step in a plan."""
        return f"  = {self.summary} (already done)" if self.done else f"  {self.mark} {self.summary}"


class PlanPrinter(Protocol):
    """A function that prints a plan either in short or in full."""

    def __call__(self, title: str, steps: Sequence[Step], notes: Sequence[str], *, is_full: bool) -> None:
        """Print the plan."""


class Outcome(Enum):
    """The result of a plan that did not fail."""

    APPLIED = "applied"
    UNCHANGED = "unchanged"  # Every step was already done.
    DRY_RUN = "dry-run"


def run_plan(
    title: str,
    steps: Sequence[Step],
    options: PlanOptions,
    *,
    notes: Sequence[str] = (),
    roll_back: Callable[[], Sequence[str]] | None = None,
    on_confirmed: Callable[[], object] = tuple,
    printer: PlanPrinter | None = None,
) -> Outcome:
    """Show the plan, ask for confirmation, and apply the pending steps in order.

    With `options.json`, the plan is one line of JSON. Raise
    StepError if the operator declines or a step fails. After a failure or an interrupt, `roll_back` runs
    without interruption, and the sentences that it returns are added to the error. `on_confirmed` precedes
    the first step, and its failure is not rolled back. A `printer` shows a plan with pending steps in short,
    and in full only in a dry run or on request at the question.
    """
    pending = [step for step in steps if not step.done]
    show_details = None
    if printer and pending and not options.json:
        printer(title, steps, notes, is_full=options.dry_run)
        show_details = partial(printer, title, steps, notes, is_full=True)
    else:
        _show_plan("\n".join([*(f"Note: {note}" for note in notes), title]), steps, json=options.json)
    recording.record_plan(notes, [_describe(step) for step in steps])
    texts, disks = [f"{step.summary}\n{step.detail}" for step in pending], (step.formats for step in pending)
    if not pin_plan(texts, dict(chain(*disks)), dry_run=options.dry_run):
        raise StepError(
            Sentence(message("guided-plan-changed")), Sentence(message("guided-plan-changed-hint"))
        )
    if options.dry_run:
        recording.record_end("planned")
    if options.dry_run or not pending:
        if not options.json:
            print_line("Dry run: nothing was changed." if pending else "Nothing needs to be changed.")
        return Outcome.DRY_RUN if options.dry_run else Outcome.UNCHANGED
    if show_details and not options.yes:
        _confirm(show_details)
    elif not options.yes:
        _confirm()
    on_confirmed()
    with _transaction(roll_back) if roll_back else nullcontext():
        for step in pending:
            is_done = _apply(step)
            if not options.json:
                print_line(f"{'done' if is_done else 'not done'}: {step.summary}")
    return Outcome.APPLIED


@contextmanager
def recording_cause() -> Iterator[None]:
    """Record an error of the block for the console, before a caller rewords it for a terminal."""
    try:
        yield
    except StepError as error:
        recording.record_cause(error.text, error.hint, error.field)
        raise
    except ApiError as error:
        recording.record_cause(error.text, error.hint)
        raise
    except OSError as error:
        recording.record_cause(_describe_os_error(error))
        raise
    except KeyboardInterrupt:
        recording.record_cause(Sentence(message("guided-interrupted")))
        raise


@contextmanager
def recording_failure(problems: Callable[[], Sequence[str]] = tuple) -> Iterator[None]:
    """End the console's record of a command if the block fails. `problems` returns what else is wrong."""
    try:
        with recording_cause():
            yield
    except (ApiError, KeyboardInterrupt, OSError, StepError) as error:
        has_signal = isinstance(error, StepError) and error.code == exits.INTERRUPTED
        is_interrupted = has_signal or isinstance(error, KeyboardInterrupt)
        recording.record_end("interrupted" if is_interrupted else "failed", problems())
        raise


def describe_copy(directory: object, share: float) -> str:
    """Return the progress line for the copy of a directory."""
    return Sentence(message("progress-copying", place=str(directory), percent=f"{share:.0%}"))


def _describe(step: Step) -> StepRecord:
    if step.done:
        return StepRecord(summary=to_line(step.summary), state="already-done")
    toml = to_line(step.detail.toml).text if isinstance(step.detail, Paragraph) else ""
    details = to_lines(step.detail)
    return StepRecord(summary=to_line(step.summary), state="pending", details=details, toml=toml)


@contextmanager
def _transaction(roll_back: Callable[[], Sequence[str]]) -> Iterator[None]:
    with interrupt_on_signals():
        try:
            yield
        except (ApiError, KeyboardInterrupt, OSError, StepError) as error:
            ignore_signals()
            result = roll_back()
            recording.record_rollback(result)
            text = "\n  ".join([str(error) or "interrupted", *result])
            if isinstance(error, ApiError):
                raise type(error)(text, error.hint) from error
            if isinstance(error, StepError):
                raise StepError(text, error.hint, error.code) from error
            raise StepError(
                text, code=exits.REFUSED if isinstance(error, OSError) else exits.INTERRUPTED
            ) from error


@contextmanager
def interrupt_on_signals() -> Iterator[None]:
    """Treat a lost terminal and SIGTERM like Ctrl-C, so that a stopped service is started again."""

    def interrupt(*_: object) -> None:
        ignore_signals()  # A lost terminal sends SIGHUP more than once.
        raise KeyboardInterrupt

    handlers = {number: signal.getsignal(number) for number in _SIGNALS}
    for number, handler in handlers.items():
        if handler is not signal.SIG_IGN:  # The operator may have used nohup.
            signal.signal(number, interrupt)
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


def ignore_signals() -> None:
    """Ignore interrupts, also in child processes, until the end of `interrupt_on_signals`."""
    for number in _SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def _show_plan(title: str, steps: Sequence[Step], *, json: bool) -> None:
    if json:
        rows = [
            {"summary": step.summary, "mark": step.mark, "done": step.done, "detail": step.detail}
            for step in steps
        ]
        print_json_line({"plan": title, "steps": rows})
        return
    print_line(title)
    for step in steps:
        print_line(step.heading)
        if step.detail and not step.done:
            print_line(indent(step.detail.rstrip("\n"), " " * 6))


def _confirm(show_details: Callable[[], None] | None = None) -> None:
    """Ask whether to apply the plan, and offer its details once. Raise StepError unless the answer is yes."""
    answer = _ask("Enter d for the details and the TOML. Continue?" if show_details else "Continue?")
    if show_details and answer in {"d", "details"}:
        show_details()
        answer = _ask("Continue?")
    if answer not in {"y", "yes"}:
        raise StepError("cancelled; nothing was changed")


def _ask(question: str) -> str:
    """Return the answer in lower case. Raise StepError if standard input is closed."""
    sys.stderr.write(f"{question} [y/N] ")
    sys.stderr.flush()
    answer = read_line()
    if not sys.stdin.isatty():
        sys.stderr.write(f"{sanitize(answer.strip())}\n")
    if not answer:
        raise StepError(
            "cannot ask for confirmation: standard input is closed; nothing was changed",
            "add --yes to apply the plan without confirmation",
            exits.USAGE,
        )
    return answer.strip().lower()


def _apply(step: Step) -> bool:
    """Apply a step, and return whether it has finished."""
    try:
        with recording.recording_step(), recording_cause():
            if step.apply() is UNFINISHED:
                recording.record_unfinished_step()
                return False
            return True
    except KeyboardInterrupt as error:
        hint = "run the same command again to continue"
        raise StepError(f"{step.summary}: interrupted", hint, exits.INTERRUPTED) from error
    except StepError as error:
        raise StepError(f"{step.summary}: {error.text}", error.hint or _REPEAT_HINT, error.code) from error
    except OSError as error:
        hint = "use sudo" if isinstance(error, PermissionError) else _REPEAT_HINT
        raise StepError(f"{step.summary}: {_describe_os_error(error)}", hint) from error


def _describe_os_error(error: OSError) -> str:
    return ": ".join(str(part) for part in (error.filename, error.strerror or error) if part)
