"""The pool coordinator, which collects worker reports, places instances and replies with assignments.

A coordinator runs on every voting node, but only the one on the planner node (`StateReplicator.planner`)
makes decisions.

Invariants:
- Before a coordinator plans, it has synchronized the desired state with its peers, and every worker has had
  time to report to it.
- If there is no planner, all instances keep running.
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
COMPARE_S = 3.0  # The interval for synchronizing the state with the peers and evaluating health policies.
# After a health policy restart, an instance must be up this long before the next restart.
HEALTHY_MS = 10_000
DENIED_FOR_MS = 900_000  # A change that an operator denied is not proposed again for this long.


class Coordinator:
    """The pool service on a voting node, which plans instance placement while this node is the planner."""

    def __init__(self, context: ServiceContext) -> None:
        self._context, self._agreement = context, StateReplicator(context)
        self._heard = WorkerRegistry(context)
        # The time from which this node may plan, or None if it is not the planner.
        self._ready_at: float | None = None
        self._compared_at = 0.0
        self._trends: dict[HierarchyId, Trend] = {}
        self._loads: dict[HierarchyId, float] = {}
        self._in_service: frozenset[HierarchyId] = frozenset()
        self._looked_at = 0.0
        self._proposals = Proposals(context)
        self._shortages = Lasting(context, Kind.POOL_SHORT, Severity.ALARM)
        recovery_notice = Kind.WORKER_BACK, say("worker-back")
        self._losses = Lasting(context, Kind.WORKER_LOST, Severity.WARNING, over=recovery_notice)
        self._held_up = Lasting(context, Kind.CONFIG_REFUSED, Severity.WARNING)
        self._health = HealthWatch(context, self._begin_anew, self._spares, hinders=self._hinders)
        self._changing, self._balancers = asyncio.Lock(), Balancers(context)
        self._everything = Everything(context, self._agreement)
        self._views = Views(context, self._agreement, self._heard, self._balancers)
        context.rpc.register(REPORT, self._hear)
        context.rpc.register(ORDER, self._do)
        context.rpc.register(SHOW, self._shown)

    async def run(self) -> None:
        """Load the desired state, then run the planning and load balancer loops until cancelled."""
        await self._agreement.load()
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._tell_balancers(), name="balancers")
                while True:
                    if self._context.config.guests:
                        await self._go_on()
                    await asyncio.sleep(LOOK_S)
        finally:
            self._ready_at = None  # The RPC handlers outlive this task, and must not assign from stale state.

    async def _tell_balancers(self) -> None:
        """Keep the load balancers informed of where instances run.

        This is a separate task so that an unresponsive load balancer does not delay planning.
        """
        while True:
            if self._plans():
                pool_states = self._agreement.book.pools
                pool_states = pool_states | {
                    spec.name: replace(pool_state, runs=(*pool_state.runs, *self._still_needed(spec)))
                    for spec in self._context.config.pools
                    if (pool_state := pool_states.get(spec.name)) is not None
                }
                await self._balancers.look(pool_states, self._heard.workers())
            await asyncio.sleep(LOOK_S)

    def open(self) -> Iterator[Open]:
        """Yield the approval tasks for supervised pool changes and health policy restarts."""
        for task in self._proposals.tasks():
            yield Open(task, partial(self._answer, task.number))
        yield from self._health.open()

    async def show(self) -> list[PoolShown]:
        """Return every pool's status from the planner, or from this node if the planner is unavailable."""
        planner = self._agreement.planner()
        if planner not in {None, self._context.me}:
            assert planner is not None
            with suppress(PeerUnavailableError):
                return await self._context.rpc.call(planner, SHOW, None)
        return self._seen()

    def _seen(self) -> list[PoolShown]:
        """Return the status of every pool according to this node.

        Workers report only to the planner, so no other node may mark them as lost.
        """
        has_all_reports = self._ready_at is not None and self._context.clock.monotonic() >= self._ready_at
        return self._views.all(self._loads, hears_all=has_all_reports)

    def watched(self) -> Watched:
        """Return the pool and health policy status, or an empty report if this node is not the planner."""
        if self._ready_at is None:
            return Watched()
        return Watched(pools=self._seen(), policies=self._health.views())

    async def together(self, balancers: Collection[str]) -> list[Together]:
        """Return every hierarchy and pool with its start and stop dependencies.

        `balancers` names the load balancer kits. Their hierarchies stop last, so that clients still get a
        response.
        """
        return await self._everything.show(balancers)

    async def order(self, order: Order) -> Result:
        """Execute an operator's pool command, forwarding it to the planner if that is another node."""
        planner = self._agreement.planner()
        if planner is None:
            return Result.rejected(say("pools-no-majority"))
        if planner == self._context.me:
            return await self._do(order)
        try:
            return await self._context.rpc.call(planner, ORDER, order)
        except UnreadableReplyError:
            return Result.rejected(say("planner-unreadable", node=planner))
        except PeerUnavailableError as error:
            return Result.rejected(say("planner-unavailable", node=planner, why=str(error)))

    # Planning

    async def _go_on(self) -> None:
        """Run one planning iteration, or reset the planning state if this node is not the planner."""
        now = self._context.clock.monotonic()
        was_stalled, self._looked_at = now - self._looked_at > LOOK_S + self._dead_after_s, now
        if self._agreement.planner() != self._context.me:
            self._ready_at = None
            for component in (self._proposals, self._health, self._shortages, self._losses, self._held_up):
                component.forget()
            return
        if self._ready_at is None or was_stalled:  # Give every worker time to find this planner and report.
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
        """Return whether this planner's startup delay has passed and its peers have the same pools."""
        is_ready = self._ready_at is not None and self._context.clock.monotonic() >= self._ready_at
        return is_ready and self._agreement.has_same_pools()

    async def _plan(self) -> None:
        """Decide on instance changes, advance rolling changes, update alarms, and replicate the new state."""
        specs, at_ms = {spec.name: spec for spec in self._context.config.pools}, self._context.clock.time_ms()
        current = self._agreement.book.pools
        pool_states = {
            name: meet(spec, current.get(name, PoolState()).within(spec.nodes, at_ms), self._heard.workers())
            for name, spec in specs.items()
        }
        view = self._view(pool_states, at_ms)
        self._trends, self._loads, self._in_service = dict(view.trends), dict(view.loads), view.in_service
        self._shortages.look({name: shortage(spec, pool_states[name], view) for name, spec in specs.items()})
        lost_workers = self._losses.look(self._heard.losses(), self._agreement.book.lost)
        self._held_up.look(self._heard.held_up)
        wanted = await self._heard.confirmed(changes(list(specs.values()), pool_states, view))
        applied = list[Change]()
        for change in wanted:
            pool_state = pool_states.get(change.pool, PoolState())
            if pool_state.mode_at(specs[change.pool], at_ms) is Mode.AUTOMATIC:
                pool_states[change.pool] = carried_out(pool_state, change, at_ms)
                applied.append(change)
        rolled = {name: self._roll(specs[name], pool_state, view) for name, pool_state in pool_states.items()}
        halts = {name: result for name, result in rolled.items() if isinstance(result, Halt)}
        pool_states = {
            name: result.noted(in_english(result.why)) if isinstance(result, Halt) else result
            for name, result in rolled.items()
        }
        pool_states |= self._proposals.ask(
            [change for change in wanted if change not in applied], specs, pool_states, view
        )
        worker_version = self._heard.newest_number()
        has_changed = (
            pool_states != current
            or worker_version > self._agreement.book.number
            or lost_workers != self._agreement.book.lost
        )
        if (
            has_changed
            and (await self._agreement.propose(pool_states, above=worker_version, lost=lost_workers)).accepted
        ):
            for change in applied:
                self._context.emit(Kind.POOL_CHANGED, Severity.INFO, told(change))
            for name, halt in halts.items():
                self._context.emit(Kind.POOL_CHANGED, Severity.ALARM, say("halted", pool=name, why=halt.why))
            await self._heard.call(applied)

    def _roll(self, spec: PoolSpec, page: PoolState, view: View) -> PoolState | Halt:
        """Advance a pool's rolling change, if any. Return the new pool state, or a `Halt` on failure."""
        roll = page.roll
        if roll is None or roll.halted:
            return page
        for node in spec.nodes:
            result = self._heard.ran(spec.name, node)
            if result is not None and result.roll == roll.number:
                if isinstance(updated := rolling.ran(page, node, result.trouble, view.at_ms), Halt):
                    return updated
                page = updated
        free, down = free_nodes(spec, page, view), self._balancers.down(spec.name, page.runs)
        return rolling.go_on(spec, page, Look(at_ms=view.at_ms, workers=view.workers, free=free, down=down))

    def _spares(self, _policy: Policy, thing: PolicySubject) -> bool:
        """Return whether an instance is exempt from health policy restarts.

        It is exempt if its pool is in manual mode or was removed, or if its worker is in maintenance.
        """
        spec = next((pool for pool in self._context.config.pools if pool.name == thing.name), None)
        if spec is None:  # A reload has removed the pool.
            return True
        pool_state = self._agreement.book.pools.get(thing.name, PoolState())
        return (
            pool_state.mode_at(spec, self._context.clock.time_ms()) is Mode.MANUAL
            or self._heard.worker(thing.node).resting
        )

    def _hinders(self, thing: PolicySubject) -> Rejection | None:
        """Return a rejection that blocks health policy restarts while the pool's rolling change is halted.

        After a failed change, an instance that is still working might not start again.
        """
        roll = self._agreement.book.pools.get(thing.name, PoolState()).roll
        return Rejection(say("roll-is-halted", pool=thing.name)) if roll is not None and roll.halted else None

    async def _begin_anew(self, _policy: Policy, thing: PolicySubject) -> Rejection | None:
        """Restart one pool instance through a single-node rolling change, or return the rejection."""
        if all(spec.name != thing.name for spec in self._context.config.pools):
            return Rejection(say("pool-removed", pool=thing.name))
        async with self._changing:
            pool_states = self._agreement.book.pools
            pool_state = pool_states.get(thing.name, PoolState())
            if pool_state.roll is not None or thing.node not in pool_state.runs:
                return Rejection(say("pool-rolling-waits", pool=thing.name))
            pool_state = replace(
                pool_state,
                roll=Roll(number=self._context.clock.time_ms(), left=(thing.node,), settle_ms=HEALTHY_MS),
            )
            result = await self._agreement.propose({**pool_states, thing.name: pool_state})
        return None if result.accepted else Rejection(result.message)

    def _view(self, pages: Mapping[HierarchyId, PoolState], at_ms: int) -> View:
        """Build the planner's input from the worker reports and each pool's load.

        The load is taken from the load balancers if they provide it, and otherwise from the workers' average
        CPU use.
        """
        workers = {node: self._balancers.as_served(worker) for node, worker in self._heard.workers().items()}
        loads = dict[HierarchyId, float]()
        trends = dict[HierarchyId, Trend]()
        for spec in self._context.config.pools:
            runs = pages.get(spec.name, PoolState()).runs
            samples = [workers[node].cpu for node in runs if node in workers and workers[node].heard]
            cpu = [sample for sample in samples if sample is not None]
            load = self._balancers.load(spec.name, len(samples))
            if load is None and cpu and len(cpu) == len(samples):
                load = sum(cpu) / len(cpu)
            if load is not None:
                loads[spec.name] = load
            trends[spec.name] = self._trends.get(spec.name, Trend()).after(
                loads.get(spec.name), len(samples), at_ms, is_late=self._balancers.is_late(spec.name)
            )
        in_service = self._context.cluster.running_hierarchies()
        return View(at_ms=at_ms, workers=workers, in_service=in_service, loads=loads, trends=trends)

    # Requests from workers and operators

    async def _hear(self, report: WorkerReport) -> Assignment:
        """Record a worker's report, and return its assignment, or only the planner's name if not planning."""
        worker, planner = NodeId(report.node), self._agreement.planner()
        is_known = self._heard.take(report)
        if not is_known or planner != self._context.me or not self._plans():
            return Assignment(ask=planner or "")
        config, state = self._context.config, self._agreement.book
        sends_config = self._agreement.has_same_file() and worker == self._heard.next_to_change(state.pools)
        return Assignment(
            ask=planner,
            number=state.number,
            runs=[str(spec.name) for spec in config.pools if self._shall_run(spec, worker)],
            errands=[hook for spec in config.pools if (hook := self._errand(spec, worker)) is not None],
            config=config.text if sends_config else None,
            digest=config.digest if sends_config else "",
        )

    def _shall_run(self, spec: PoolSpec, node: NodeId) -> bool:
        """Return whether a worker should be running an instance of a pool.

        An instance that is no longer placed on the worker keeps running while it is still needed or has open
        requests. A stopped instance does not start until the pool's `after` hierarchies are in service.
        """
        pool_state = self._agreement.book.pools.get(spec.name, PoolState())
        state = self._heard.worker(node).instances.get(spec.name, InstanceState.DOWN)
        if node not in pool_state.runs and state is InstanceState.UP and node not in self._still_needed(spec):
            return self._balancers.still_serves(spec.name, node)
        self._balancers.stays(spec.name, node)
        waits = state is InstanceState.DOWN and not self._in_service.issuperset(spec.after)
        return (node in pool_state.runs or state is InstanceState.UP) and not waits

    def _still_needed(self, spec: PoolSpec) -> list[NodeId]:
        workers, pool_state = self._heard.workers(), self._agreement.book.pools.get(spec.name, PoolState())
        return still_needed(spec, pool_state, workers, self._balancers.as_served)

    def _errand(self, spec: PoolSpec, node: NodeId) -> Errand | None:
        """Return the update program that `node` should run now for a pool's rolling change, or None."""
        roll = self._agreement.book.pools.get(spec.name, PoolState()).roll
        if roll is None or roll.halted or roll.now != node or roll.step is not Step.RUN:
            return None
        return Errand(pool=spec.name, roll=roll.number, program=roll.program)

    async def _shown(self, _request: None) -> list[PoolShown]:
        return self._seen()

    async def _do(self, order: Order) -> Result:
        """Apply an operator's pool command to the desired state, and replicate it to the voting nodes."""
        if order.do == HIERARCHY_OUT:
            async with self._changing:
                return await self._everything.note(HierarchyId(order.pool), order.term)
        spec = next((pool for pool in self._context.config.pools if pool.name == order.pool), None)
        if spec is None:
            pool_names = ", ".join(pool.name for pool in self._context.config.pools) or "none"
            return Result.rejected(say("pool-unknown", pool=order.pool, pools=pool_names))
        if order.node is not None and order.node not in spec.nodes:
            return Result.rejected(say("pool-not-on-node", pool=spec.name, node=order.node, nodes=spec.nodes))
        async with self._changing:
            pool_states = self._agreement.book.pools
            current, at_ms = pool_states.get(spec.name, PoolState()), self._context.clock.time_ms()
            lost_nodes = lost(spec, current, View(at_ms=at_ms, workers=self._heard.workers()))
            updated, description = ordered(spec, current, order, at_ms, lost=lost_nodes)
            if updated is None:
                return Result.rejected(description)
            if not (result := await self._agreement.propose({**pool_states, spec.name: updated})).accepted:
                return result
        self._context.emit(Kind.COMMAND, Severity.INFO, done_for(order, description))
        unsaved = self._agreement.unsaved()
        return Result.done(join_lines(description, say("pools-unsaved", nodes=unsaved) if unsaved else ""))

    async def _answer(self, number: int, accept: bool) -> Result:
        """Apply an operator's decision on a proposed pool change. A second decision on it is rejected."""
        change = self._proposals.take(number)
        if change is None:
            return Result.rejected(say("task-answered", number=number))
        at_ms = self._context.clock.time_ms()
        async with self._changing:
            pool_states = self._agreement.book.pools
            pool_state = pool_states.get(change.pool, PoolState())
            pool_state = (
                carried_out(pool_state, change, at_ms)
                if accept
                else denied(pool_state, change, at_ms + DENIED_FOR_MS)
            )
            if not (
                result := await self._agreement.propose({**pool_states, change.pool: pool_state})
            ).accepted:
                return result
        if accept:
            self._context.emit(Kind.POOL_CHANGED, Severity.INFO, told(change))
        return Result.done(told(change) if accept else say("refused"))

    @property
    def _dead_after_s(self) -> float:
        return self._context.config.cluster.heartbeat.dead_after_ms / 1_000
