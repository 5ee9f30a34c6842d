"""The entry points of `kage unprotect` and `kage cluster destroy`."""

import shlex
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial

from agent.config.toml.editor import ConfigEditError
from agent.core.text.phrases import message
from agent.guided import host, recording
from agent.guided.exclusion import lock_host
from agent.guided.steps import Outcome, Step, StepError, interrupt_on_signals, recording_failure, run_plan
from agent.moves.operations.operation_lock import EVERYTHING
from agent.protect.unprotect import destruction
from agent.protect.unprotect.claims import Claims
from agent.protect.unprotect.options import DestroyOptions, RemovalOptions, UnprotectOptions
from agent.protect.unprotect.report import Report
from agent.protect.unprotect.service import Planner
from agent.terminal import exits
from agent.terminal.output import print_error, print_json_line, print_line
from agent.terminal.sentences import Sentence
from agent.terminal.waiting.kills import ending_with_kills


def unprotect(options: UnprotectOptions) -> int:
    """Run `kage unprotect`: return a service to systemd on the node that runs it."""

    def plan(report: Report, claims: Claims) -> list[Step]:
        planner = Planner(options, report, claims)
        steps = planner.plan(options.name)
        report.text = Sentence(message("guided-unprotected", name=options.name, node=planner.keeper))
        return steps

    with ending_with_kills(options.socket, dry_run=options.dry_run, json=options.json):
        return _run(f"Unprotect {options.name}:", plan, options, options.name)


def destroy(options: DestroyOptions) -> int:
    """Run `kage cluster destroy`: unprotect every service, and remove the cluster from its hosts."""
    title = "Remove the cluster from this host:" if options.this_node else "Destroy the cluster:"

    def apply(step: Step) -> object:
        kills.collect()  # The step may remove an agent, and with it the events of the earlier steps.
        return step.apply()

    def plan(report: Report, claims: Claims) -> list[Step]:
        return [
            replace(step, apply=partial(apply, step)) for step in destruction.plan(options, report, claims)
        ]

    with ending_with_kills(options.socket, dry_run=options.dry_run, json=options.json) as kills:
        return _run(title, plan, options, EVERYTHING)


def _run(title: str, plan: Callable[[Report, Claims], list[Step]], options: RemovalOptions, name: str) -> int:
    report = Report()
    try:
        with (
            recording_failure(lambda: report.problems),
            host.step_errors(),
            _exclusive(options, name) as claims,
        ):
            steps = plan(report, claims)
            shown = list(report.notes)
            outcome = run_plan(title, steps, options, notes=shown, on_confirmed=claims.begin)
    except StepError as error:
        for problem in report.problems:
            print_error(problem)
        return error.report()
    except ConfigEditError as error:
        recording.record_cause(str(error))
        recording.record_end("failed")
        return StepError(str(error)).report()
    report.notes = list(dict.fromkeys(report.notes))
    report.text = "" if outcome is Outcome.DRY_RUN else report.text
    if outcome is not Outcome.DRY_RUN:
        new_notes = [note for note in report.notes if note not in shown]
        recording.record_result([report.text], report.problems, new_notes)
    if options.json:
        print_json_line(report)
    elif report.text:
        print_line("\n".join([*(f"Note: {note}" for note in report.notes if note not in shown), report.text]))
        for problem in report.problems:
            print_error(problem)
    return exits.REFUSED if report.problems else exits.OK


@contextmanager
def _exclusive(options: RemovalOptions, name: str) -> Iterator[Claims]:
    """Exclude other operations. Survive a lost terminal, which may have used the virtual address."""
    needs_lock = not options.dry_run and (options.state_dir.exists() or options.socket.exists())
    on_hangup = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with (
            interrupt_on_signals(),
            lock_host(options, [name], _command_line(options, name))
            if needs_lock
            else nullcontext() as holder,
            Claims(options, holder) as claims,
        ):
            yield claims
    finally:
        signal.signal(signal.SIGHUP, on_hangup)


def _command_line(options: RemovalOptions, name: str) -> str:
    if isinstance(options, DestroyOptions):
        words = ["cluster", "destroy", *["--this-node"] * options.this_node]
    else:
        words = ["unprotect", name]
    return shlex.join(["kage", *words, *["--keep-address"] * options.keep_address])
