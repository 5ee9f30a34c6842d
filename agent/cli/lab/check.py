"""`kage lab check`: test a switchover, a forced stop and a partition in the Terraform lab.

Invariants:
- No fault is injected without the user's confirmation, and `--dry-run` changes nothing.
- The lab is restored after success, failure and interruption. The next run completes a restoration that was
  cut short.
- The exit code is 0 only if every step passed and the lab is restored.
"""

import signal
import sys
import time
from argparse import Namespace
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

import msgspec

from agent import version
from agent.cli.lab.account import Account
from agent.cli.lab.errors import LabError
from agent.cli.lab.outputs import Lab, read_lab
from agent.cli.lab.report import LabReport, report_text
from agent.cli.lab.steps import Steps, print_progress
from agent.cli.lab.undo_log import Changes, UndoLog, exclusive
from agent.terminal import exits
from agent.terminal.output import confirm_by_typing, print_error, print_json, print_line, print_text

INTERRUPTED = "the check was interrupted"


def check(options: Namespace) -> int:
    """Run `kage lab check`: undo an earlier run, show the plan, ask, run the steps and write the report."""
    try:
        with exclusive(options.directory), _interruptible():
            lab = read_lab(options.directory)
            with closing(Account(lab)) as account:
                return _check(options, account, UndoLog(options.directory, lab))
    except LabError as error:
        print_error(error.text, error.hint)
        return exits.REFUSED


def _check(options: Namespace, account: Account, log: UndoLog) -> int:
    lab = account.lab
    steps = Steps(
        account, log, timeout_s=options.timeout / 1_000, rejoin_timeout_s=options.rejoin_timeout / 1_000
    )
    if log.changes is not None:
        pending = f"an earlier check did not restore the lab; {log.path} lists its changes"
        if options.dry_run:
            raise LabError(pending, "run `kage lab check --undo`")
        print_progress(pending)
        steps.restore(log.changes)
    if options.undo:
        return print_text("Nothing is left to undo.\n", json=options.json)
    report = LabReport(
        cluster=lab.service.cluster,
        region=lab.service.region,
        endpoint=lab.service.endpoint,
        version=version(),
        start_time=time.time(),
        skip_os_shutdown=account.can_skip_shutdown,
        steps=steps.plan(),
    )
    plan = _plan_text(lab, steps, report)
    if options.dry_run:
        return print_text(plan + "\n", json=options.json)
    print_progress(plan)
    if not options.yes:
        _confirm(lab)
    stem = options.report or options.directory / time.strftime("lab-check-%Y%m%dT%H%M%SZ", time.gmtime())
    _write_report(report, stem)  # An unwritable path must fail before the first fault.
    _run_and_restore(steps, log, report, stem)
    if options.json:
        print_json(report)
    else:
        print_line(f"\n{report_text(report)}The report is in {stem}.txt and {stem}.json.")
    if not report.restored:
        print_error("the lab is not restored", "run `kage lab check --undo`")
    if any(error.endswith(INTERRUPTED) for error in report.errors):
        return exits.INTERRUPTED
    return exits.OK if report.passed else exits.REFUSED


def _run_and_restore(steps: Steps, log: UndoLog, report: LabReport, stem: Path) -> None:
    """Run the steps until one fails, restore the lab, and write the report."""
    changes = Changes(vpc_id=log.vpc_id, first_owner=report.steps[0].source)
    log.save(changes)
    try:
        for step in report.steps:
            if not _attempt(report, step.name, partial(steps.run, step, changes)):
                break
        _write_report(report, stem)  # The measurements must survive a restoration that is killed.
    finally:
        report.restored = _attempt(report, "restoration", partial(steps.restore, changes))
    report.passed = not report.errors
    _write_report(report, stem)


def _attempt(report: LabReport, name: str, action: Callable[[], None]) -> bool:
    """Run `action`, and return whether it succeeded. Record a failure or an interruption in the report."""
    try:
        action()
    except LabError as error:
        report.errors.append(f"{name}: {error.text}" + (f" (hint: {error.hint})" if error.hint else ""))
    except KeyboardInterrupt:
        report.errors.append(f"{name}: {INTERRUPTED}")
    else:
        return True
    print_progress(report.errors[-1])
    return False


def _plan_text(lab: Lab, steps: Steps, report: LabReport) -> str:
    service, owner = lab.service, report.steps[0].source
    actions = [*map(steps.describe, report.steps), f"Switch {service.hierarchy} back to {owner}."]
    return "\n".join(
        [
            f"The cluster {service.cluster} in {lab.vpc_id} ({service.region}) is ready. The plan:",
            *(f"  {number}. {action}" for number, action in enumerate(actions, 1)),
            f"The client instance writes test lines to the database at {service.address}:{service.port}.",
        ]
    )


def _confirm(lab: Lab) -> None:
    if not sys.stdin.isatty():
        raise LabError(
            "confirmation is required, but standard input is not a terminal", "to continue, add --yes"
        )
    if not confirm_by_typing(lab.service.cluster, "The service will be interrupted four times."):
        raise LabError("not confirmed; the check was not started")


def _write_report(report: LabReport, stem: Path) -> None:
    Path(f"{stem}.json").write_bytes(msgspec.json.format(msgspec.json.encode(report), indent=2) + b"\n")
    Path(f"{stem}.txt").write_text(report_text(report), encoding="utf-8")


@contextmanager
def _interruptible() -> Iterator[None]:
    """Treat SIGTERM and SIGHUP like Ctrl-C, unless they are ignored, as under nohup."""

    def interrupt(*_: object) -> None:
        # A closing terminal sends SIGHUP twice, and the second one must not abort the restoration.
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        raise KeyboardInterrupt

    previous = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGHUP)}
    for number, handler in previous.items():
        if handler is not signal.SIG_IGN:
            signal.signal(number, interrupt)
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
