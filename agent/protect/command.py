"""The entry point of `kage protect`, which shows and applies the plan and reports the result."""

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from tomllib import TOMLDecodeError

from agent.api.reports.operation_record import ADD_DIRECTORY, PROTECT
from agent.config.toml.editor import ConfigEditError
from agent.core.text.phrases import message
from agent.guided import host
from agent.guided.claim import Claim, stale_plan_error
from agent.guided.exclusion import lock_host
from agent.guided.steps import Outcome, StepError, recording_cause, recording_failure, run_plan
from agent.protect import overview, procedure, tables
from agent.protect.cluster import Cluster, Plan
from agent.protect.data import growth
from agent.protect.data.migration import journal_path
from agent.protect.inspection.discovery import Discovery
from agent.protect.options import ProtectOptions
from agent.protect.result import report_result
from agent.protect.standbys import following, reobservation, takeover
from agent.terminal import exits
from agent.terminal.sentences import Sentence
from agent.terminal.waiting.kills import KillReporter, ending_with_kills


def protect(options: ProtectOptions) -> int:
    """Run `kage protect`: show the plan, apply it, and wait until a standby is ready to take over."""
    with ending_with_kills(options.socket, dry_run=options.dry_run, json=options.json) as kills:
        return _run_and_report(options, kills)


def _run_and_report(options: ProtectOptions, kills: KillReporter) -> int:
    try:
        with recording_failure():
            try:
                return _run(options, kills)
            except (ConfigEditError, TOMLDecodeError) as error:
                cli = "choose another name with --name, or add the resources with `kage config apply FILE`"
                hint = Sentence(message("guided-other-name"), cli=cli)
                raise StepError(f"cannot extend the configuration: {error}", hint, field="name") from error
    except StepError as error:
        return error.report()


@host.step_errors()
def _run(options: ProtectOptions, kills: KillReporter) -> int:
    cluster, services = Cluster(options), ", ".join([options.service, *options.more_services])
    cluster.kills = kills
    discovery = _plan(Discovery, cluster)
    subjects = [discovery.name, *discovery.arguments]  # Another --name must not admit the same application.
    with ExitStack() as scope:
        command = tables.command_line(options)
        holder = None if options.dry_run else scope.enter_context(lock_host(options, subjects, command))
        cluster.await_members()
        cluster.claim = claim = Claim(options, discovery.name, holder)
        claim.require_admission(PROTECT, ADD_DIRECTORY)
        journal = journal_path(cluster, claim.name)
        with claim.ending(journal.exists):
            plan, outcome = _plan_and_apply(cluster, claim, services)
    if outcome is Outcome.DRY_RUN:
        return exits.OK
    code = report_result(cluster, plan)
    if outcome is Outcome.APPLIED:
        following.offer(cluster, plan.hierarchy)
    if code != exits.OK:
        return code
    estimate = partial(takeover.estimate_switchover_ms, cluster, plan.hierarchy)
    if options.test or (outcome is Outcome.APPLIED and takeover.offer_test(options, estimate)):
        return takeover.run_test(cluster, plan.hierarchy)
    return exits.OK


def _plan_and_apply(cluster: Cluster, claim: Claim, services: str) -> tuple[Plan, Outcome]:
    grown, outcome = _plan(growth.plan, cluster), Outcome.UNCHANGED
    if grown and (outcome := _apply(cluster, claim, grown, services)) is Outcome.DRY_RUN:
        return grown, outcome
    plan = procedure.plan(cluster) if grown else _plan(procedure.plan, cluster)
    if not grown:
        plan = reobservation.extend_plan(cluster, plan)
    if not (grown and all(step.done for step in plan.steps)):
        outcome = _apply(cluster, claim, plan, services)
    if outcome is Outcome.UNCHANGED and not claim.withheld:
        for record in claim.earlier:
            if record.kind in {PROTECT, ADD_DIRECTORY}:  # That run was killed after its last step.
                claim.begin(record.kind)
    if grown:
        notes = [*grown.closing_notes, *plan.closing_notes]
        plan = replace(plan, steps=[*grown.steps, *plan.steps], closing_notes=notes)
    return plan, outcome


def _plan[Planned](planner: Callable[[Cluster], Planned], cluster: Cluster) -> Planned:
    try:
        with recording_cause():
            return planner(cluster)
    except StepError as error:
        first, newline, rest = error.text.partition("\n")
        raise StepError(
            f"{first.removesuffix('.')}; nothing was changed{newline}{rest}", error.hint, error.code
        ) from error


def _apply(cluster: Cluster, claim: Claim, plan: Plan, services: str) -> Outcome:
    def begin() -> None:
        if plan.hierarchy != claim.name:
            raise stale_plan_error(f"the hierarchy of {services} has changed")
        claim.begin(plan.kind)
        if not options.yes:  # The prompt may have waited for hours.
            plan.recheck()

    options = cluster.options
    notes = [*plan.notes, *([takeover.TEST_NOTE] if options.test else [])]
    title = f"Protect {services}:"
    with cluster.outage:
        return run_plan(
            title,
            plan.steps,
            options,
            notes=notes,
            roll_back=plan.roll_back,
            on_confirmed=begin,
            printer=overview.show,
        )
