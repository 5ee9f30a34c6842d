"""Health policies at work: what breaches one is told, asked about, or begun anew.

One watch is for the hierarchies that this node has in service, another, on the node that plans, for instances
of pools. What was begun anew is remembered by that node alone: another one begins to count again.

Keeps: nothing is begun anew at hours that the file spares, nor while operators want it left alone; it is
afterwards, if it is still true.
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
    """What a policy is about: an instance, or a hierarchy where it is in service."""

    name: HierarchyId
    node: NodeId


Restart = Callable[[Policy, PolicySubject], Awaitable[Rejection | None]]
Spares = Callable[[Policy, PolicySubject], bool]  # is it left alone now, whatever is wrong with it?
Hinders = Callable[[PolicySubject], Rejection | None]  # what an operator has to resolve before a restart


class HealthWatch:
    """Holds figures against the file's policies."""

    def __init__(
        self,
        context: ServiceContext,
        restart: Restart,
        spares: Spares,
        *,
        hinders: Hinders = lambda _thing: None,
    ) -> None:
        self._context, self._restart, self._spares, self._hinders = context, restart, spares, hinders
        self._records: dict[tuple[str, PolicySubject], HealthRecord] = {}
        self._told: dict[tuple[str, PolicySubject], tuple[Words, Phrase | None]] = {}  # why, and what follows
        self._asked: dict[int, tuple[HealthSetup, PolicySubject, Words]] = {}
        self._breached: dict[tuple[str, PolicySubject], bool] = {}  # of all at the last look
        self._restarts = Counter[tuple[str, PolicySubject]]()

    async def look(self, figures: Mapping[PolicySubject, Figures]) -> None:
        """At all of them, as they are now."""
        asked, breached = (
            dict[int, tuple[HealthSetup, PolicySubject, Words]](),
            dict[tuple[str, PolicySubject], bool](),
        )
        for setup in self._context.config.health:
            things = [each for each in figures if each.name in setup.policy.of]
            self._see(setup.policy, things, figures)
            for thing in things:
                record = self._records[setup.policy.name, thing]
                why = breach(setup.policy, record, figures[thing], self._context.clock.time_ms()) or ""
                breached[setup.policy.name, thing] = bool(why)
                mode = setup.policy.mode if why and self._may_begin_anew(setup, thing) else None
                number = number_of("health", setup.policy.name, thing)
                if mode is PolicyMode.SUPERVISED:
                    asked[number] = setup, thing, why
                self._tell(setup.policy, thing, why, number if number in asked else None)
                if mode is PolicyMode.AUTOMATIC:
                    await self._begin_anew(setup, thing, why)
        self._asked, self._breached = asked, breached

    def forget(self) -> None:
        """Another node asks from now on."""
        self._asked.clear()

    def views(self) -> list[PolicyShown]:
        """As of the last look."""
        return [
            PolicyShown(
                policy=policy,
                name=thing.name,
                node=thing.node,
                breached=breached,
                restarts=self._restarts[policy, thing],
            )
            for (policy, thing), breached in self._breached.items()
        ]

    def open(self) -> Iterator[Open]:
        """What operators are asked."""
        for number, (setup, thing, why) in self._asked.items():
            what = say("unwell", name=thing.name, node=thing.node, why=why, policy=setup.policy.name, then="")
            task = Task(number=number, node=self._context.me, question=f"{in_english(what)}. Restart it?")
            yield Open(task, partial(self._answer, number))

    def _see(
        self, policy: Policy, things: Iterable[PolicySubject], figures: Mapping[PolicySubject, Figures]
    ) -> None:
        """These, and those that it knows and that aren't up: of them nothing is known now."""
        known = [thing for name, thing in self._records if name == policy.name]
        for thing in {*things, *known}:
            record = self._records.get((policy.name, thing), HealthRecord())
            now = seen(policy, record, figures.get(thing, Figures()), self._context.clock.time_ms())
            self._records[policy.name, thing] = now

    def _tell(self, policy: Policy, thing: PolicySubject, why: Words, number: int | None) -> None:
        """What is wrong, and what operators can do: each once. `number`: of the question to them."""
        key, then = (policy.name, thing), None
        record = self._records[key]
        gives_up = (
            bool(why)
            and is_hopeless(policy, record)
            and is_due(policy, record, self._context.clock.time_ms())
        )
        if gives_up:
            then = say("unwell-hopeless", restarts=record.in_a_row)
        elif why and policy.mode is not PolicyMode.MONITOR and (hindrance := self._hinders(thing)):
            then = say("unwell-hindered", why=hindrance.message)
        elif number is not None:
            then = say("unwell-question", number=number)
        known_why, known_then = self._told.get(key, ("", None))
        self._told[key] = why, then
        if why and (why != known_why or then not in (None, known_then)):
            text = say(
                "unwell", name=thing.name, node=thing.node, why=why, policy=policy.name, then=then or ""
            )
            self._context.emit(Kind.UNWELL, Severity.ALARM if gives_up else Severity.WARNING, text)

    def _may_begin_anew(self, setup: HealthSetup, thing: PolicySubject) -> bool:
        policy, record = setup.policy, self._records[setup.policy.name, thing]
        now = datetime.fromtimestamp(self._context.clock.time(), UTC)
        if any(each.include(now) for each in setup.spared) or self._spares(policy, thing):
            return False
        return (
            is_due(policy, record, self._context.clock.time_ms())
            and not is_hopeless(policy, record)
            and not self._hinders(thing)
        )

    async def _begin_anew(self, setup: HealthSetup, thing: PolicySubject, why: Words) -> Rejection | None:
        """Start the restart and record it, unless it is rejected."""
        if rejection := await self._restart(setup.policy, thing):
            return rejection
        key = setup.policy.name, thing
        self._records[key] = restarted(self._records.get(key, HealthRecord()), self._context.clock.time_ms())
        self._restarts[key] += 1
        text = say("restarted", name=thing.name, node=thing.node, why=why)
        self._context.emit(Kind.UNWELL, Severity.INFO, text)
        return None

    async def _answer(self, number: int, accept: bool) -> Result:
        asked = self._asked.pop(number, None)
        if asked is None:
            return Result.rejected(say("task-answered", number=number))
        setup, thing, why = asked
        if not accept:
            key = setup.policy.name, thing
            now_ms = self._context.clock.time_ms()
            self._records[key] = replace(self._records[key], restarted_ms=now_ms)  # asked again as late
            return Result.done(say("keeps-running"))
        rejection = await self._begin_anew(setup, thing, why)
        return Result.rejected(rejection) if rejection else Result.done(say("is-restarted", name=thing.name))


class HierarchyHealth:
    """The watch over what this node has in service."""

    def __init__(
        self, context: ServiceContext, consumption: Consumption, restart: Callable[[BeginningAnew], None]
    ) -> None:
        self._consumption, self._restart = consumption, restart
        self._context, self._watch = context, HealthWatch(context, self._begin_anew, self._spares)
        self.open, self.views = self._watch.open, self._watch.views

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            await self.look()
            await asyncio.sleep(LOOK_S)

    async def look(self) -> None:
        """At what this node has in service now."""
        hierarchies = {each.name for each in self._context.config.cluster.hierarchies}
        if self._context.config.health:
            here = figures_here(self._context, self._consumption)
            found = {each: figures for each, figures in here if each.name in hierarchies}
            await self._watch.look(found)

    def _spares(self, policy: Policy, thing: PolicySubject) -> bool:
        """Operators work on it, or it may just have come here for the same reason.

        Only the node that gave it away remembers that.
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
        if why_not := self._context.cluster.restart_blocker(thing.name, at):
            return Rejection(why_not)
        self._restart(BeginningAnew(at, thing.name, f"by the health policy {policy.name}"))
        return None

    async def _switch_over(self, thing: PolicySubject) -> Rejection | None:
        to = self._context.cluster.switchover_target(thing.name, self._context.clock.boottime_ms())
        if to is None:
            return Rejection(say("no-switchover-target", name=thing.name))
        answer = await self._context.submit(BringInService(hierarchy=thing.name, node=to))
        return None if answer.accepted else Rejection(answer.text)


def figures_here(
    context: ServiceContext, consumption: Consumption
) -> Iterable[tuple[PolicySubject, Figures]]:
    """Of all that this node has in service."""
    for name, hierarchy in context.cluster.local_hierarchies().items():
        if hierarchy.in_service:
            figures = Figures(
                age_ms=context.clock.boottime_ms() - hierarchy.since,
                memory=consumption.memory_percent(hierarchy.spec),
                answer_ms=consumption.check_ms(hierarchy.spec),
            )
            yield PolicySubject(name, context.me), figures
