"""Enforces health policies, which limit an application's age, memory use, response time or request count.

Depending on the policy's mode, a violation is only reported, causes a restart after an operator approves, or
causes an automatic restart. Each node monitors the hierarchies that it has in service, and the node that
plans pools also monitors their instances. Restart counts are kept in that node's memory, so another node
counts from zero.

Invariants:
- No restart is started or proposed during a policy's `not_between` hours, during maintenance, or in a manual
  pool. A violation that persists is handled afterwards.
- No hierarchy is moved to a node that lacks access to its AWS resources.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import NamedTuple

from agent.api.reports.pools import PolicyStatus
from agent.config.schema.health import HealthSetup
from agent.core.effects import Kind, Severity
from agent.core.events import RestartRequested
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import BringInService
from agent.core.text.phrases import Phrase, Text, message
from agent.executor.processes.usage import UsageMeter
from agent.i18n import in_english
from agent.moves.move_checks import MoveCause
from agent.moves.planned_moves import PlannedMove, PlannedMoves
from agent.plan.pools.health import (
    HealthMetrics,
    HealthRecord,
    Policy,
    PolicyMode,
    Reaction,
    find_violation,
    is_restart_limit_reached,
    may_restart,
    record_metrics,
    record_restart,
)
from agent.pools.policy_sampler import PolicySampler, Sample
from agent.runtime.approvals import PendingTask, Task, task_number
from agent.runtime.context import ServiceContext
from agent.runtime.result import Rejection, Result

POLL_INTERVAL_S = 10.0
TARGET_CHECK_INTERVAL_S = 30.0  # The interval between checks of the target while a move is due.


class PolicySubject(NamedTuple):
    """The pool instance or in-service hierarchy that a health policy monitors on a given node."""

    name: HierarchyId
    node: NodeId


Restart = Callable[[Policy, PolicySubject], Awaitable[Rejection | None]]
# Returns whether a subject is currently exempt from restarts.
IsExempt = Callable[[Policy, PolicySubject], bool]
# Returns the problem that must be resolved before a restart, if any.
FindBlocker = Callable[[PolicySubject], Rejection | None]
# Returns the same after a slow check, which runs only while a restart is due.
Preflight = Callable[[Policy, PolicySubject], Awaitable[Rejection | None]]


class HealthMonitor:
    """Evaluates metrics against the configured health policies, reports violations and starts restarts."""

    def __init__(
        self,
        context: ServiceContext,
        restart: Restart,
        is_exempt: IsExempt,
        *,
        find_blocker: FindBlocker = lambda _subject: None,
        preflight: Preflight | None = None,
    ) -> None:
        self._preflight = preflight
        self._context, self._restart, self._is_exempt, self._find_blocker = (
            context,
            restart,
            is_exempt,
            find_blocker,
        )
        self._records: dict[tuple[str, PolicySubject], HealthRecord] = {}
        # The most recently reported violation and follow-up text, by policy name and subject.
        self._reported: dict[tuple[str, PolicySubject], tuple[Text, Phrase | None]] = {}
        self._pending: dict[int, tuple[HealthSetup, PolicySubject, Text]] = {}
        self._breached: dict[tuple[str, PolicySubject], bool] = {}  # The results of the latest evaluation.
        self._restarts = Counter[tuple[str, PolicySubject]]()

    async def evaluate(self, metrics: Mapping[PolicySubject, HealthMetrics]) -> None:
        """Evaluate every policy against the current `metrics`, and report, propose or start restarts."""
        pending, breached = (
            dict[int, tuple[HealthSetup, PolicySubject, Text]](),
            dict[tuple[str, PolicySubject], bool](),
        )
        setups = self._context.config.health
        for setup in setups:
            subjects = [candidate for candidate in metrics if candidate.name in setup.policy.of]
            self._update_records(setup.policy, subjects, metrics)
            for subject in subjects:
                record = self._records[setup.policy.name, subject]
                violation = (
                    find_violation(setup.policy, record, metrics[subject], self._context.clock.time_ms())
                    or ""
                )
                breached[setup.policy.name, subject] = bool(violation)
                blocker = await self._check_blockers(setup, subject) if violation else None
                is_due = violation and not blocker and self._may_restart(setup, subject)
                mode = setup.policy.mode if is_due else None
                number = task_number("health", setup.policy.name, subject)
                if mode is PolicyMode.SUPERVISED:
                    pending[number] = setup, subject, violation
                self._report_violation(
                    setup.policy, subject, violation, number if number in pending else None, blocker=blocker
                )
                if mode is PolicyMode.AUTOMATIC:
                    await self._restart_subject(setup, subject, violation)
        self._pending, self._breached = pending, breached
        self._forget_deleted(setups)
        self._clear_conditions()

    def reset(self) -> None:
        """Discard the approvals and violations, because another node has taken over the monitoring."""
        self._pending.clear()
        self._breached.clear()
        self._clear_conditions()

    def _forget_deleted(self, setups: Iterable[HealthSetup]) -> None:
        """Drop the records of the policies and services that the configuration no longer links."""
        links = {(setup.policy.name, name) for setup in setups for name in setup.policy.of}
        for policy, subject in list(self._records):
            if (policy, subject.name) not in links:
                del self._records[policy, subject], self._restarts[policy, subject]

    def _clear_conditions(self) -> None:
        """End the reported violations that the latest evaluation did not find."""
        for key in [key for key in self._reported if not self._breached.get(key)]:
            del self._reported[key]
            self._context.conditions.clear(Kind.UNWELL, _condition_subject(*key))

    def unsuccessful_restarts(self, policy: Policy, subject: PolicySubject) -> int:
        """Return the number of consecutive restarts by a policy that have not helped a subject."""
        return self._records[policy.name, subject].consecutive_restarts

    def views(self) -> list[PolicyStatus]:
        """Return the status of every policy for each of its subjects, as of the latest evaluation."""
        return [
            PolicyStatus(
                policy=policy,
                name=subject.name,
                node=subject.node,
                breached=breached,
                restarts=self._restarts[policy, subject],
            )
            for (policy, subject), breached in self._breached.items()
        ]

    def pending_tasks(self) -> Iterator[PendingTask]:
        """Yield an approval task for each restart that waits for an operator's decision."""
        for number, (setup, subject, violation) in self._pending.items():
            description = message(
                "unwell",
                name=subject.name,
                node=subject.node,
                why=violation,
                policy=setup.policy.name,
                then="",
            )
            task = Task(
                number=number, node=self._context.me, question=f"{in_english(description)}. Restart it?"
            )
            yield PendingTask(task, partial(self._apply_decision, number))

    def _update_records(
        self,
        policy: Policy,
        subjects: Iterable[PolicySubject],
        metrics: Mapping[PolicySubject, HealthMetrics],
    ) -> None:
        """Update a policy's health records with the current metrics.

        A subject that has a record but is no longer running is updated with unknown metrics.
        """
        known = [subject for name, subject in self._records if name == policy.name]
        for subject in {*subjects, *known}:
            record = self._records.get((policy.name, subject), HealthRecord())
            updated = record_metrics(
                policy, record, metrics.get(subject, HealthMetrics()), self._context.clock.time_ms()
            )
            self._records[policy.name, subject] = updated

    def _report_violation(
        self,
        policy: Policy,
        subject: PolicySubject,
        violation: Text,
        number: int | None,
        *,
        blocker: Rejection | None,
    ) -> None:
        """Emit a notice about a violation and the operator's options, unless it has already been reported.

        `number` identifies the approval task for the restart, if there is one.
        """
        key, follow_up = (policy.name, subject), None
        record = self._records[key]
        gives_up = (
            bool(violation)
            and is_restart_limit_reached(policy, record)
            and may_restart(policy, record, self._context.clock.time_ms())
        )
        if gives_up and record.consecutive_restarts < policy.restarts_most:
            follow_up = message("unwell-still-slow")
        elif gives_up:
            follow_up = message("unwell-hopeless", restarts=record.consecutive_restarts)
        elif blocker:
            follow_up = message("unwell-hindered", why=blocker.message)
        elif number is not None:
            follow_up = message("unwell-question", number=number)
        last_violation, last_follow_up = self._reported.get(key, ("", None))
        self._reported[key] = violation, follow_up
        if violation and (violation != last_violation or follow_up not in (None, last_follow_up)):
            text = message(
                "unwell",
                name=subject.name,
                node=subject.node,
                why=violation,
                policy=policy.name,
                then=follow_up or "",
            )
            self._context.conditions.set(
                Kind.UNWELL,
                _condition_subject(*key),
                text,
                hierarchy=subject.name,
                severity=Severity.ALARM if gives_up else Severity.WARNING,
                announce=True,
            )

    async def _check_blockers(self, setup: HealthSetup, subject: PolicySubject) -> Rejection | None:
        """Return the problem that prevents the restart of a subject that violates a policy, if any."""
        if setup.policy.mode is PolicyMode.MONITOR:
            return None
        blocker = self._find_blocker(subject)
        if blocker or self._preflight is None or not self._may_restart(setup, subject):
            return blocker
        return await self._preflight(setup.policy, subject)

    def _may_restart(self, setup: HealthSetup, subject: PolicySubject) -> bool:
        """Return whether exemptions and the policy's limits allow a subject to restart now."""
        policy, record = setup.policy, self._records[setup.policy.name, subject]
        now = datetime.fromtimestamp(self._context.clock.time(), UTC)
        if any(window.include(now) for window in setup.spared) or self._is_exempt(policy, subject):
            return False
        return may_restart(policy, record, self._context.clock.time_ms()) and not is_restart_limit_reached(
            policy, record
        )

    async def _restart_subject(
        self, setup: HealthSetup, subject: PolicySubject, violation: Text
    ) -> Rejection | None:
        """Restart a subject that violates a policy and record the restart, or return the rejection."""
        if rejection := await self._restart(setup.policy, subject):
            return rejection
        key = setup.policy.name, subject
        self._records[key] = record_restart(
            self._records.get(key, HealthRecord()), self._context.clock.time_ms()
        )
        self._restarts[key] += 1
        text = message("restarted", name=subject.name, node=subject.node, why=violation)
        self._context.emit(Kind.UNWELL, Severity.INFO, text)
        return None

    async def _apply_decision(self, number: int, accept: bool) -> Result:
        """Apply an operator's decision on a proposed restart."""
        pending = self._pending.pop(number, None)
        if pending is None:
            return Result.rejected(message("task-answered", number=number))
        setup, subject, violation = pending
        if not accept:
            key = setup.policy.name, subject
            now_ms = self._context.clock.time_ms()
            # Treat the denial like a restart, so that the next proposal waits for `min_restart_interval`.
            self._records[key] = replace(self._records[key], restarted_ms=now_ms)
            return Result.done(message("keeps-running"))
        rejection = await self._restart_subject(setup, subject, violation)
        return (
            Result.rejected(rejection)
            if rejection
            else Result.done(message("is-restarted", name=subject.name))
        )


def _condition_subject(policy: str, subject: PolicySubject) -> str:
    return f"{policy}/{subject.name}/{subject.node}"


class HierarchyHealth:
    """Applies the health policies to the hierarchies that are in service on this node."""

    def __init__(
        self,
        context: ServiceContext,
        usage_meter: UsageMeter,
        restart: Callable[[RestartRequested], None],
        *,
        moves: PlannedMoves,
        sampler: PolicySampler | None = None,
    ) -> None:
        self.sampler = sampler
        self._moves = moves
        self._usage_meter, self._restart = usage_meter, restart
        self._context, self._monitor = (
            context,
            HealthMonitor(context, self._restart_hierarchy, self._is_exempt, preflight=self._check_target),
        )
        self._target_checks = dict[HierarchyId, tuple[float, str]]()  # The expiry time and the problem.
        self.pending_tasks, self.views = self._monitor.pending_tasks, self._monitor.views

    async def run(self) -> None:
        """Evaluate the health policies every `POLL_INTERVAL_S`, until cancelled."""
        while True:
            await self.evaluate()
            await asyncio.sleep(POLL_INTERVAL_S)

    async def evaluate(self) -> None:
        """Evaluate the health policies once for the hierarchies that are in service on this node."""
        if self.sampler is not None:
            await self.sampler.sample()
        hierarchies = {spec.name for spec in self._context.config.cluster.hierarchies}
        if self._context.config.health:
            local = local_metrics(self._context, self._usage_meter, self.sampler)
            by_subject = {subject: metrics for subject, metrics in local if subject.name in hierarchies}
            await self._monitor.evaluate(by_subject)
        else:
            self._monitor.reset()  # The last policy may have been deleted during a violation.

    def _is_exempt(self, policy: Policy, subject: PolicySubject) -> bool:
        """Return whether a hierarchy is currently exempt from health policy restarts.

        It is exempt during maintenance, while an operator has stopped one of its resources, and for
        `min_restart_interval` after it starts on this node. The last rule is needed because the same policy
        may have just moved it to this node, and only the previous owner has a record of that. This time
        doubles with each move away from this node that has not helped.
        """
        cluster = self._context.cluster
        hierarchy = cluster.local_hierarchies().get(subject.name)
        if (
            hierarchy is None
            or hierarchy.has_stopped_resource
            or cluster.node_maintenance(self._context.me) is not None
        ):
            return True
        is_move = policy.reaction is Reaction.SWITCH_OVER
        doublings = self._monitor.unsuccessful_restarts(policy, subject) if is_move else 0
        is_new = self._context.clock.boottime_ms() - hierarchy.since < policy.restart_every_ms << doublings
        return is_new or cluster.hierarchy_maintenance(subject.name) is not None

    async def _check_target(self, policy: Policy, subject: PolicySubject) -> Rejection | None:
        """Return a rejection if the policy would move a hierarchy to a node that could not start it."""
        if policy.reaction is not Reaction.SWITCH_OVER:
            return None
        context = self._context
        if (target := context.cluster.switchover_target(subject.name, context.clock.boottime_ms())) is None:
            self._target_checks.pop(subject.name, None)  # A node that becomes eligible is checked at once.
            return None
        expires_s, problem = self._target_checks.get(subject.name, (0.0, ""))
        if context.clock.monotonic() >= expires_s:
            move = PlannedMove(hierarchy=subject.name, target=target)
            problem = (await self._moves.check(MoveCause.HEALTH_PROPOSAL, move)).reason
            self._target_checks[subject.name] = context.clock.monotonic() + TARGET_CHECK_INTERVAL_S, problem
        return Rejection(problem) if problem else None

    async def _restart_hierarchy(self, policy: Policy, subject: PolicySubject) -> Rejection | None:
        if policy.reaction is Reaction.SWITCH_OVER:
            return await self._switch_over(subject)
        at = self._context.clock.boottime_ms()
        if blocker := self._context.cluster.restart_blocker(subject.name, at):
            return Rejection(blocker)
        self._restart(RestartRequested(at, subject.name, f"requested by the health policy {policy.name}"))
        return None

    async def _switch_over(self, subject: PolicySubject) -> Rejection | None:
        target = self._context.cluster.switchover_target(subject.name, self._context.clock.boottime_ms())
        if target is None:
            return Rejection(message("no-switchover-target", name=subject.name))
        move = PlannedMove(hierarchy=subject.name, target=target)
        if reason := (await self._moves.check(MoveCause.HEALTH_MOVE, move)).reason:
            return Rejection(reason)
        response = await self._context.submit(BringInService(hierarchy=subject.name, node=target))
        return None if response.accepted else Rejection(response.text)


def local_metrics(
    context: ServiceContext, usage_meter: UsageMeter, sampler: PolicySampler | None = None
) -> Iterable[tuple[PolicySubject, HealthMetrics]]:
    """Yield the health metrics of each hierarchy or pool instance that is in service on this node."""
    for name, hierarchy in context.cluster.local_hierarchies().items():
        if hierarchy.in_service:
            sample = (
                sampler.latest(hierarchy) if sampler else Sample(usage_meter.memory_percent(hierarchy.spec))
            )
            metrics = HealthMetrics(
                age_ms=context.clock.boottime_ms() - hierarchy.since,
                memory=sample.memory,
                command_values=sample.command_values,
                response_ms=usage_meter.check_ms(hierarchy.spec),
            )
            yield PolicySubject(name, context.me), metrics
