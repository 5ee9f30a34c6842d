"""The coordinator of pools: hears the workers, plans, and answers each with what belongs there.

One runs on every node that votes, and only that of `StateReplicator.planner` plans. Keeps: before it does, it
knows what the others agreed on, and every worker has had the time to report; without one all instances go on.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial

from agent.comm.rpc import PeerUnavailableError, UnreadableReplyError
from agent.core.effects import Kind, Severity
from agent.core.ids import HierarchyId, NodeId
from agent.core.phrases import say
from agent.i18n import in_english
from agent.pools import rolling
from agent.pools.health import Policy
from agent.pools.model import InstanceState, Mode, PoolSpec
from agent.pools.planner import (
    Change,
    Trend,
    View,
    carried_out,
    changes,
    denied,
    free_nodes,
    lost,
    meet,
    shortage,
    still_needed,
)
from agent.pools.reports import Order, PoolShown, Watched
from agent.pools.rolling import Halt, Look
from agent.pools.start_order import Together
from agent.pools.state import PoolState, Roll, Step
from agent.runtime.context import ServiceContext
from agent.runtime.result import Rejection, Result, join_lines
from agent.services.approvals import Open
from agent.services.health_policies import HealthWatch, PolicySubject
from agent.services.pools.alarms import Lasting
from agent.services.pools.balancers import Balancers
from agent.services.pools.commands import done_for, ordered, told
from agent.services.pools.messages import ORDER, REPORT, SHOW, Assignment, Errand, WorkerReport
from agent.services.pools.proposals import Proposals
from agent.services.pools.replication import StateReplicator
from agent.services.pools.stop_all import HIERARCHY_OUT, Everything
from agent.services.pools.views import Views
from agent.services.pools.worker_registry import WorkerRegistry

LOOK_S = 0.5
COMPARE_S = 3.0  # between two looks at the others' books while nothing changes
HEALTHY_MS = 10_000  # an instance that was begun anew is up for so long before the next one's turn
DENIED_FOR_MS = 900_000  # what an operator refused isn't proposed again


class Coordinator:
    """Of one agent."""

    def __init__(self, context: ServiceContext) -> None:
        self._context, self._agreement = context, StateReplicator(context)
        self._heard = WorkerRegistry(context)
        self._ready_at: float | None = None  # when this node may plan; None: another does
        self._compared_at = 0.0
        self._trends: dict[HierarchyId, Trend] = {}
        self._loads: dict[HierarchyId, float] = {}
        self._in_service: frozenset[HierarchyId] = frozenset()
        self._looked_at = 0.0
        self._proposals = Proposals(context)
        self._shortages = Lasting(context, Kind.POOL_SHORT, Severity.ALARM)
        back = Kind.WORKER_BACK, say("worker-back")
        self._losses = Lasting(context, Kind.WORKER_LOST, Severity.WARNING, over=back)
        self._held_up = Lasting(context, Kind.CONFIG_REFUSED, Severity.WARNING)
        self._health = HealthWatch(context, self._begin_anew, self._spares, hinders=self._hinders)
        self._changing, self._balancers = asyncio.Lock(), Balancers(context)
        self._everything = Everything(context, self._agreement)
        self._views = Views(context, self._agreement, self._heard, self._balancers)
        context.rpc.register(REPORT, self._hear)
        context.rpc.register(ORDER, self._do)
        context.rpc.register(SHOW, self._shown)

    async def run(self) -> None:
        """Until cancelled."""
        await self._agreement.load()
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._tell_balancers(), name="balancers")
                while True:
                    if self._context.config.guests:
                        await self._go_on()
                    await asyncio.sleep(LOOK_S)
        finally:
            self._ready_at = None  # the RPC handlers outlive this task, and must not assign from stale state

    async def _tell_balancers(self) -> None:
        """Beside planning: one that doesn't answer holds nothing up."""
        while True:
            if self._plans():
                pages = self._agreement.book.pools
                pages = pages | {
                    each.name: replace(page, runs=(*page.runs, *self._still_needed(each)))
                    for each in self._context.config.pools
                    if (page := pages.get(each.name)) is not None
                }
                await self._balancers.look(pages, self._heard.workers())
            await asyncio.sleep(LOOK_S)

    def open(self) -> Iterator[Open]:
        """What operators are asked about supervised pools."""
        for task in self._proposals.tasks():
            yield Open(task, partial(self._answer, task.number))
        yield from self._health.open()

    async def show(self) -> list[PoolShown]:
        """Every pool that the cluster runs, by whoever plans; by this node where that one is silent."""
        planner = self._agreement.planner()
        if planner not in {None, self._context.me}:
            assert planner is not None
            with suppress(PeerUnavailableError):
                return await self._context.rpc.call(planner, SHOW, None)
        return self._seen()

    def _seen(self) -> list[PoolShown]:
        """As this node knows it. Workers tell whoever plans: another node can't call them lost."""
        hears_all = self._ready_at is not None and self._context.clock.monotonic() >= self._ready_at
        return self._views.all(self._loads, hears_all=hears_all)

    def watched(self) -> Watched:
        """As far as this node plans."""
        if self._ready_at is None:
            return Watched()
        return Watched(pools=self._seen(), policies=self._health.views())

    async def together(self, balancers: Collection[str]) -> list[Together]:
        """What starts and stops after what; `balancers`: kits that answer while all else is stopped."""
        return await self._everything.show(balancers)

    async def order(self, order: Order) -> Result:
        """An operator's word, carried to whoever plans."""
        planner = self._agreement.planner()
        if planner is None:
            return Result.rejected(say("pools-no-majority"))
        if planner == self._context.me:
            return await self._do(order)
        try:
            return await self._context.rpc.call(planner, ORDER, order)
        except UnreadableReplyError:
            return Result.rejected(say("planner-unreadable", node=planner))
        except PeerUnavailableError as silent:
            return Result.rejected(say("planner-unavailable", node=planner, why=str(silent)))

    # Planning

    async def _go_on(self) -> None:
        now = self._context.clock.monotonic()
        was_away, self._looked_at = now - self._looked_at > LOOK_S + self._dead_after_s, now
        if self._agreement.planner() != self._context.me:
            self._ready_at = None
            for each in (self._proposals, self._health, self._shortages, self._losses, self._held_up):
                each.forget()
            return
        if self._ready_at is None or was_away:  # every worker finds out first that this node is to be asked
            self._ready_at = now + 2 * self._dead_after_s
            self._trends.clear()
            self._losses.forget()
        if now - self._compared_at > COMPARE_S:
            await self._agreement.learn()
            await self._health.look(self._balancers.counted(self._heard.figures()))
            self._compared_at = now
        if self._plans():
            async with self._changing:
                await self._plan()
        self._looked_at = self._context.clock.monotonic()

    def _plans(self) -> bool:
        """Is this node ready to, and by a file that the others have, too?"""
        is_ready = self._ready_at is not None and self._context.clock.monotonic() >= self._ready_at
        return is_ready and self._agreement.has_same_pools()

    async def _plan(self) -> None:
        specs, at_ms = {each.name: each for each in self._context.config.pools}, self._context.clock.time_ms()
        known = self._agreement.book.pools
        pages = {
            name: meet(spec, known.get(name, PoolState()).within(spec.nodes, at_ms), self._heard.workers())
            for name, spec in specs.items()
        }
        view = self._view(pages, at_ms)
        self._trends, self._loads, self._in_service = dict(view.trends), dict(view.loads), view.in_service
        self._shortages.look({name: shortage(spec, pages[name], view) for name, spec in specs.items()})
        gone = self._losses.look(self._heard.losses(), self._agreement.book.lost)
        self._held_up.look(self._heard.held_up)
        wanted = await self._heard.confirmed(changes(list(specs.values()), pages, view))
        done = list[Change]()
        for change in wanted:
            page = pages.get(change.pool, PoolState())
            if page.mode_at(specs[change.pool], at_ms) is Mode.AUTOMATIC:
                pages[change.pool] = carried_out(page, change, at_ms)
                done.append(change)
        rolled = {name: self._roll(specs[name], page, view) for name, page in pages.items()}
        halts = {name: each for name, each in rolled.items() if isinstance(each, Halt)}
        pages = {
            name: each.noted(in_english(each.why)) if isinstance(each, Halt) else each
            for name, each in rolled.items()
        }
        pages |= self._proposals.ask([each for each in wanted if each not in done], specs, pages, view)
        followed = self._heard.newest_number()
        is_news = (
            pages != known or followed > self._agreement.book.number or gone != self._agreement.book.lost
        )
        if is_news and (await self._agreement.propose(pages, above=followed, lost=gone)).accepted:
            for change in done:
                self._context.emit(Kind.POOL_CHANGED, Severity.INFO, told(change))
            for name, halt in halts.items():
                self._context.emit(Kind.POOL_CHANGED, Severity.ALARM, say("halted", pool=name, why=halt.why))
            await self._heard.call(done)

    def _roll(self, spec: PoolSpec, page: PoolState, view: View) -> PoolState | Halt:
        """The next step of a change that goes through it, if one does."""
        roll = page.roll
        if roll is None or roll.halted:
            return page
        for node in spec.nodes:
            done = self._heard.ran(spec.name, node)
            if done is not None and done.roll == roll.number:
                if isinstance(after := rolling.ran(page, node, done.trouble, view.at_ms), Halt):
                    return after
                page = after
        free, down = free_nodes(spec, page, view), self._balancers.down(spec.name, page.runs)
        return rolling.go_on(spec, page, Look(at_ms=view.at_ms, workers=view.workers, free=free, down=down))

    def _spares(self, _policy: Policy, thing: PolicySubject) -> bool:
        """Do operators want that instance left alone?"""
        spec = next((each for each in self._context.config.pools if each.name == thing.name), None)
        if spec is None:  # a reload took it away meanwhile
            return True
        page = self._agreement.book.pools.get(thing.name, PoolState())
        return (
            page.mode_at(spec, self._context.clock.time_ms()) is Mode.MANUAL
            or self._heard.worker(thing.node).resting
        )

    def _hinders(self, thing: PolicySubject) -> Rejection | None:
        """After a change that failed nobody knows whether an instance that works would start again."""
        roll = self._agreement.book.pools.get(thing.name, PoolState()).roll
        return Rejection(say("roll-is-halted", pool=thing.name)) if roll is not None and roll.halted else None

    async def _begin_anew(self, _policy: Policy, thing: PolicySubject) -> Rejection | None:
        """One instance, as a rolling change does it: the others go on."""
        if all(each.name != thing.name for each in self._context.config.pools):
            return Rejection(say("pool-removed", pool=thing.name))
        async with self._changing:
            pages = self._agreement.book.pools
            page = pages.get(thing.name, PoolState())
            if page.roll is not None or thing.node not in page.runs:
                return Rejection(say("pool-rolling-waits", pool=thing.name))
            page = replace(
                page,
                roll=Roll(number=self._context.clock.time_ms(), left=(thing.node,), settle_ms=HEALTHY_MS),
            )
            result = await self._agreement.propose({**pages, thing.name: page})
        return None if result.accepted else Rejection(result.message)

    def _view(self, pages: Mapping[HierarchyId, PoolState], at_ms: int) -> View:
        workers = {each: self._balancers.as_served(worker) for each, worker in self._heard.workers().items()}
        loads = dict[HierarchyId, float]()
        trends = dict[HierarchyId, Trend]()
        for spec in self._context.config.pools:
            runs = pages.get(spec.name, PoolState()).runs
            known = [workers[each].cpu for each in runs if each in workers and workers[each].heard]
            cpu = [each for each in known if each is not None]
            load = self._balancers.load(spec.name, len(known))
            if load is None and cpu and len(cpu) == len(known):
                load = sum(cpu) / len(cpu)
            if load is not None:
                loads[spec.name] = load
            trends[spec.name] = self._trends.get(spec.name, Trend()).after(
                loads.get(spec.name), len(known), at_ms, is_late=self._balancers.is_late(spec.name)
            )
        in_service = self._context.cluster.running_hierarchies()
        return View(at_ms=at_ms, workers=workers, in_service=in_service, loads=loads, trends=trends)

    # What workers and operators say

    async def _hear(self, report: WorkerReport) -> Assignment:
        """A worker's report; it is answered with what belongs there."""
        worker, planner = NodeId(report.node), self._agreement.planner()
        is_known = self._heard.take(report)
        if not is_known or planner != self._context.me or not self._plans():
            return Assignment(ask=planner or "")
        config, book = self._context.config, self._agreement.book
        takes_up = self._agreement.has_same_file() and worker == self._heard.next_to_change(book.pools)
        return Assignment(
            ask=planner,
            number=book.number,
            runs=[str(each.name) for each in config.pools if self._shall_run(each, worker)],
            errands=[errand for each in config.pools if (errand := self._errand(each, worker)) is not None],
            config=config.text if takes_up else None,
            digest=config.digest if takes_up else "",
        )

    def _shall_run(self, spec: PoolSpec, node: NodeId) -> bool:
        """Does an instance belong there, or have clients yet that it answers?"""
        page = self._agreement.book.pools.get(spec.name, PoolState())
        state = self._heard.worker(node).instances.get(spec.name, InstanceState.DOWN)
        if node not in page.runs and state is InstanceState.UP and node not in self._still_needed(spec):
            return self._balancers.still_serves(spec.name, node)
        self._balancers.stays(spec.name, node)
        waits = state is InstanceState.DOWN and not self._in_service.issuperset(spec.after)
        return (node in page.runs or state is InstanceState.UP) and not waits

    def _still_needed(self, spec: PoolSpec) -> list[NodeId]:
        workers, page = self._heard.workers(), self._agreement.book.pools.get(spec.name, PoolState())
        return still_needed(spec, page, workers, self._balancers.as_served)

    def _errand(self, spec: PoolSpec, node: NodeId) -> Errand | None:
        """The program of a rolling change, where it is that node's turn."""
        roll = self._agreement.book.pools.get(spec.name, PoolState()).roll
        if roll is None or roll.halted or roll.now != node or roll.step is not Step.RUN:
            return None
        return Errand(pool=spec.name, roll=roll.number, program=roll.program)

    async def _shown(self, _request: None) -> list[PoolShown]:
        return self._seen()

    async def _do(self, order: Order) -> Result:
        """Write down an operator's word, on every node that is heard."""
        if order.do == HIERARCHY_OUT:
            async with self._changing:
                return await self._everything.note(HierarchyId(order.pool), order.term)
        spec = next((each for each in self._context.config.pools if each.name == order.pool), None)
        if spec is None:
            there = ", ".join(each.name for each in self._context.config.pools) or "none"
            return Result.rejected(say("pool-unknown", pool=order.pool, pools=there))
        if order.node is not None and order.node not in spec.nodes:
            return Result.rejected(say("pool-not-on-node", pool=spec.name, node=order.node, nodes=spec.nodes))
        async with self._changing:
            pages = self._agreement.book.pools
            known, at_ms = pages.get(spec.name, PoolState()), self._context.clock.time_ms()
            gone = lost(spec, known, View(at_ms=at_ms, workers=self._heard.workers()))
            page, what = ordered(spec, known, order, at_ms, lost=gone)
            if page is None:
                return Result.rejected(what)
            if not (result := await self._agreement.propose({**pages, spec.name: page})).accepted:
                return result
        self._context.emit(Kind.COMMAND, Severity.INFO, done_for(order, what))
        unsaved = self._agreement.unsaved()
        return Result.done(join_lines(what, say("pools-unsaved", nodes=unsaved) if unsaved else ""))

    async def _answer(self, number: int, accept: bool) -> Result:
        """An operator's answer to a proposal: whoever comes later finds none."""
        change = self._proposals.take(number)
        if change is None:
            return Result.rejected(say("task-answered", number=number))
        at_ms = self._context.clock.time_ms()
        async with self._changing:
            pages = self._agreement.book.pools
            page = pages.get(change.pool, PoolState())
            page = carried_out(page, change, at_ms) if accept else denied(page, change, at_ms + DENIED_FOR_MS)
            if not (result := await self._agreement.propose({**pages, change.pool: page})).accepted:
                return result
        if accept:
            self._context.emit(Kind.POOL_CHANGED, Severity.INFO, told(change))
        return Result.done(told(change) if accept else say("refused"))

    @property
    def _dead_after_s(self) -> float:
        return self._context.config.cluster.heartbeat.dead_after_ms / 1_000
