"""Enforces health policies, which limit an application's age, memory use, response time or request count.

Depending on the policy's mode, a violation is only reported, causes a restart after an operator approves, or
causes an automatic restart. Each node monitors the hierarchies that it has in service, and the node that
plans pools also monitors their instances. Restart counts are kept in that node's memory, so another node
counts from zero.

Invariants:
- No restart is started or proposed during a policy's `not_between` hours, during maintenance, or in a manual
  pool. A violation that persists is handled afterwards.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import NamedTuple

from agent.config.schema.health import HealthSetup
from agent.core.effects import Kind, Severity
from agent.core.events import BeginningAnew
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import BringInService
from agent.core.phrases import Phrase, Words, say
from agent.executor.usage import Consumption
from agent.i18n import in_english
from agent.pools.health import (
    Figures,
    HealthRecord,
    Policy,
    PolicyMode,
    Reaction,
    breach,
    is_due,
    is_hopeless,
    restarted,
    seen,
)
from agent.pools.reports import PolicyShown
from agent.runtime.context import ServiceContext
from agent.runtime.result import Rejection, Result
from agent.services.approvals import Open, Task, number_of

LOOK_S = 10.0


class PolicySubject(NamedTuple):
    """The pool instance or in-service hierarchy that a health policy monitors on a given node."""

    name: HierarchyId
    node: NodeId


Restart = Callable[[Policy, PolicySubject], Awaitable[Rejection | None]]
# Returns whether a subject is currently exempt from restarts.
Spares = Callable[[Policy, PolicySubject], bool]
# Returns the problem that an operator must resolve before a restart, if any.
Hinders = Callable[[PolicySubject], Rejection | None]


class HealthWatch:
    """Evaluates metrics against the configured health policies, reports violations and starts restarts."""

    def __init__(
        self,
        context: ServiceContext,
        restart: Restart,
        spares: Spares,
        *,
        hinders: Hinders = lambda _subject: None,
    ) -> None:
        self._context, self._restart, self._spares, self._hinders = context, restart, spares, hinders
        self._records: dict[tuple[str, PolicySubject], HealthRecord] = {}
        # The most recently reported violation and follow-up text, by policy name and subject.
        self._told: dict[tuple[str, PolicySubject], tuple[Words, Phrase | None]] = {}
        self._asked: dict[int, tuple[HealthSetup, PolicySubject, Words]] = {}
        self._breached: dict[tuple[str, PolicySubject], bool] = {}  # The results of the latest evaluation.
        self._restarts = Counter[tuple[str, PolicySubject]]()

    async def look(self, figures: Mapping[PolicySubject, Figures]) -> None:
        """Evaluate every policy against the current `metrics`, and report, propose or start restarts."""
        pending, breached = (
            dict[int, tuple[HealthSetup, PolicySubject, Words]](),
            dict[tuple[str, PolicySubject], bool](),
        )
        for setup in self._context.config.health:
            subjects = [candidate for candidate in figures if candidate.name in setup.policy.of]
            self._see(setup.policy, subjects, figures)
            for subject in subjects:
                record = self._records[setup.policy.name, subject]
                violation = (
                    breach(setup.policy, record, figures[subject], self._context.clock.time_ms()) or ""
                )
                breached[setup.policy.name, subject] = bool(violation)
                mode = setup.policy.mode if violation and self._may_begin_anew(setup, subject) else None
                number = number_of("health", setup.policy.name, subject)
                if mode is PolicyMode.SUPERVISED:
                    pending[number] = setup, subject, violation
                self._tell(setup.policy, subject, violation, number if number in pending else None)
                if mode is PolicyMode.AUTOMATIC:
                    await self._begin_anew(setup, subject, violation)
        self._asked, self._breached = pending, breached

    def forget(self) -> None:
        """Discard the pending restart approvals, because another node has taken over the monitoring."""
        self._asked.clear()

    def views(self) -> list[PolicyShown]:
        """Return the status of every policy for each of its subjects, as of the latest evaluation."""
        return [
            PolicyShown(
                policy=policy,
                name=subject.name,
                node=subject.node,
                breached=breached,
                restarts=self._restarts[policy, subject],
            )
            for (policy, subject), breached in self._breached.items()
        ]

    def open(self) -> Iterator[Open]:
        """Yield an approval task for each restart that waits for an operator's decision."""
        for number, (setup, subject, violation) in self._asked.items():
            description = say(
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
            yield Open(task, partial(self._answer, number))

    def _see(
        self, policy: Policy, things: Iterable[PolicySubject], figures: Mapping[PolicySubject, Figures]
    ) -> None:
        """Update a policy's health records with the current metrics.

        A subject that has a record but is no longer running is updated with unknown metrics.
        """
        known = [subject for name, subject in self._records if name == policy.name]
        for subject in {*things, *known}:
            record = self._records.get((policy.name, subject), HealthRecord())
            updated = seen(policy, record, figures.get(subject, Figures()), self._context.clock.time_ms())
            self._records[policy.name, subject] = updated

    def _tell(self, policy: Policy, thing: PolicySubject, why: Words, number: int | None) -> None:
        """Emit a notice about a violation and the operator's options, unless it has already been reported.

        `number` identifies the approval task for the restart, if there is one.
        """
        key, follow_up = (policy.name, thing), None
        record = self._records[key]
        gives_up = (
            bool(why)
            and is_hopeless(policy, record)
            and is_due(policy, record, self._context.clock.time_ms())
        )
        if gives_up:
            follow_up = say("unwell-hopeless", restarts=record.in_a_row)
        elif why and policy.mode is not PolicyMode.MONITOR and (blocker := self._hinders(thing)):
            follow_up = say("unwell-hindered", why=blocker.message)
        elif number is not None:
            follow_up = say("unwell-question", number=number)
        last_violation, last_follow_up = self._told.get(key, ("", None))
        self._told[key] = why, follow_up
        if why and (why != last_violation or follow_up not in (None, last_follow_up)):
            text = say(
                "unwell", name=thing.name, node=thing.node, why=why, policy=policy.name, then=follow_up or ""
            )
            self._context.emit(Kind.UNWELL, Severity.ALARM if gives_up else Severity.WARNING, text)

    def _may_begin_anew(self, setup: HealthSetup, thing: PolicySubject) -> bool:
        """Return whether exemptions, blockers and the policy's limits allow a subject to restart now."""
        policy, record = setup.policy, self._records[setup.policy.name, thing]
        now = datetime.fromtimestamp(self._context.clock.time(), UTC)
        if any(window.include(now) for window in setup.spared) or self._spares(policy, thing):
            return False
        return (
            is_due(policy, record, self._context.clock.time_ms())
            and not is_hopeless(policy, record)
            and not self._hinders(thing)
        )

    async def _begin_anew(self, setup: HealthSetup, thing: PolicySubject, why: Words) -> Rejection | None:
        """Restart a subject that violates a policy and record the restart, or return the rejection."""
        if rejection := await self._restart(setup.policy, thing):
            return rejection
        key = setup.policy.name, thing
        self._records[key] = restarted(self._records.get(key, HealthRecord()), self._context.clock.time_ms())
        self._restarts[key] += 1
        text = say("restarted", name=thing.name, node=thing.node, why=why)
        self._context.emit(Kind.UNWELL, Severity.INFO, text)
        return None

    async def _answer(self, number: int, accept: bool) -> Result:
        """Apply an operator's decision on a proposed restart."""
        pending = self._asked.pop(number, None)
        if pending is None:
            return Result.rejected(say("task-answered", number=number))
        setup, subject, violation = pending
        if not accept:
            key = setup.policy.name, subject
            now_ms = self._context.clock.time_ms()
            # Treat the denial like a restart, so that the next proposal waits for `min_restart_interval`.
            self._records[key] = replace(self._records[key], restarted_ms=now_ms)
            return Result.done(say("keeps-running"))
        rejection = await self._begin_anew(setup, subject, violation)
        return (
            Result.rejected(rejection) if rejection else Result.done(say("is-restarted", name=subject.name))
        )


class HierarchyHealth:
    """Applies the health policies to the hierarchies that are in service on this node."""

    def __init__(
        self, context: ServiceContext, consumption: Consumption, restart: Callable[[BeginningAnew], None]
    ) -> None:
        self._consumption, self._restart = consumption, restart
        self._context, self._watch = context, HealthWatch(context, self._begin_anew, self._spares)
        self.open, self.views = self._watch.open, self._watch.views

    async def run(self) -> None:
        """Evaluate the health policies every `POLL_INTERVAL_S`, until cancelled."""
        while True:
            await self.look()
            await asyncio.sleep(LOOK_S)

    async def look(self) -> None:
        """Evaluate the health policies once for the hierarchies that are in service on this node."""
        hierarchies = {spec.name for spec in self._context.config.cluster.hierarchies}
        if self._context.config.health:
            local = figures_here(self._context, self._consumption)
            by_subject = {subject: metrics for subject, metrics in local if subject.name in hierarchies}
            await self._watch.look(by_subject)

    def _spares(self, policy: Policy, thing: PolicySubject) -> bool:
        """Return whether a hierarchy is currently exempt from health policy restarts.

        It is exempt during maintenance, while an operator has stopped one of its resources, and for
        `min_restart_interval` after it starts on this node. The last rule is needed because the same policy
        may have just moved it to this node, and only the previous owner has a record of that.
        """
        cluster = self._context.cluster
        hierarchy = cluster.local_hierarchies().get(thing.name)
        if (
            hierarchy is None
            or hierarchy.has_stopped_resource
            or cluster.node_maintenance(self._context.me) is not None
        ):
            return True
        is_new = self._context.clock.boottime_ms() - hierarchy.since < policy.restart_every_ms
        return is_new or cluster.hierarchy_maintenance(thing.name) is not None

    async def _begin_anew(self, policy: Policy, thing: PolicySubject) -> Rejection | None:
        if policy.reaction is Reaction.SWITCH_OVER:
            return await self._switch_over(thing)
        at = self._context.clock.boottime_ms()
        if blocker := self._context.cluster.restart_blocker(thing.name, at):
            return Rejection(blocker)
        self._restart(BeginningAnew(at, thing.name, f"requested by the health policy {policy.name}"))
        return None

    async def _switch_over(self, thing: PolicySubject) -> Rejection | None:
        target = self._context.cluster.switchover_target(thing.name, self._context.clock.boottime_ms())
        if target is None:
            return Rejection(say("no-switchover-target", name=thing.name))
        response = await self._context.submit(BringInService(hierarchy=thing.name, node=target))
        return None if response.accepted else Rejection(response.text)


def figures_here(
    context: ServiceContext, consumption: Consumption
) -> Iterable[tuple[PolicySubject, Figures]]:
    """Yield the health metrics of each hierarchy or pool instance that is in service on this node."""
    for name, hierarchy in context.cluster.local_hierarchies().items():
        if hierarchy.in_service:
            metrics = Figures(
                age_ms=context.clock.boottime_ms() - hierarchy.since,
                memory=consumption.memory_percent(hierarchy.spec),
                answer_ms=consumption.check_ms(hierarchy.spec),
            )
            yield PolicySubject(name, context.me), metrics
