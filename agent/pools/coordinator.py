"""The pool coordinator, which collects worker reports, places instances and replies with assignments.

A coordinator runs on every voting node, but only the one on the planner node (`StateReplicator.planner`)
makes decisions.

Invariants:
- Before a coordinator plans, it has synchronized the desired state with its peers, and every worker has had
  time to report to it.
- If there is no planner, all instances keep running.
"""

import asyncio
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial

from agent.api.reports.condition_view import ConditionView
from agent.api.reports.pools import MonitoringStatus, Order, PoolShown
from agent.comm.rpc import PeerUnavailableError, UnreadableReplyError
from agent.core.effects import Kind, Severity
from agent.core.ids import HierarchyId, NodeId
from agent.core.text.output import separate_output, with_output
from agent.core.text.phrases import message
from agent.i18n import in_english
from agent.plan.pools import rolling
from agent.plan.pools.health import Policy
from agent.plan.pools.model import InstanceState, Mode, PoolSpec
from agent.plan.pools.planner import (
    Change,
    ChangeReason,
    PlannerInput,
    Trend,
    adopt_instances,
    apply_change,
    describe_shortage,
    free_nodes,
    lost_instances,
    plan_changes,
    reject_change,
    still_needed,
)
from agent.plan.pools.rolling import Halt, PoolObservation
from agent.plan.pools.start_order import Together
from agent.plan.pools.state import PoolState, Roll, Step
from agent.pools.alarms import DebouncedAlarm
from agent.pools.balancers import Balancers
from agent.pools.commands import MAINTENANCE, apply_command, describe_change, describe_command
from agent.pools.health_policies import HealthMonitor, PolicySubject
from agent.pools.messages import MAINTAIN, ORDER, REPORT, SHOW, Assignment, UpdateHook, WorkerReport
from agent.pools.proposals import Proposals
from agent.pools.replication import StateReplicator
from agent.pools.stop_all import HIERARCHY_OUT, StopAllTracker
from agent.pools.views import PoolStatusBuilder
from agent.pools.worker_registry import WorkerRegistry
from agent.runtime.approvals import PendingTask
from agent.runtime.context import ServiceContext
from agent.runtime.result import Rejection, Result, join_lines
from agent.system.ticks import sleep_until_tick

POLL_INTERVAL_S = 0.5
SYNC_INTERVAL_S = (
    3.0  # The interval for synchronizing the state with the peers and evaluating health policies.
)
# After a health policy restart, an instance must be up this long before the next restart.
RESTART_SETTLE_MS = 10_000
DENIAL_PERIOD_MS = 900_000  # A change that an operator denied is not proposed again for this long.


class Coordinator:
    """The pool service on a voting node, which plans instance placement while this node is the planner."""

    def __init__(self, context: ServiceContext) -> None:
        self._context, self._replicator = context, StateReplicator(context)
        self._registry = WorkerRegistry(context)
        # The time from which this node may plan, or None if it is not the planner.
        self._ready_at: float | None = None
        self._synced_at = 0.0
        self._trends: dict[HierarchyId, Trend] = {}
        self._loads: dict[HierarchyId, float] = {}
        self._in_service: frozenset[HierarchyId] = frozenset()
        self._last_tick_at = 0.0
        self._proposals = Proposals(context)
        self._shortages = DebouncedAlarm(context, Kind.POOL_SHORT, Severity.ALARM)
        recovery_notice = Kind.WORKER_BACK, message("worker-back")
        self._losses = DebouncedAlarm(context, Kind.WORKER_LOST, Severity.WARNING, resolved=recovery_notice)
        self._config_delays = DebouncedAlarm(context, Kind.CONFIG_REFUSED, Severity.WARNING)
        self._health = HealthMonitor(
            context,
            self._restart_instance,
            self._is_exempt,
            find_blocker=self._find_restart_blocker,
            preflight=self._check_spare,
        )
        self._state_lock, self._balancers = asyncio.Lock(), Balancers(context)
        self._stop_all = StopAllTracker(context, self._replicator)
        self._views = PoolStatusBuilder(context, self._replicator, self._registry, self._balancers)
        context.rpc.register(REPORT, self._handle_report)
        context.rpc.register(ORDER, self._apply_command)
        context.rpc.register(SHOW, self._handle_show)

    async def run(self) -> None:
        """Load the desired state, then run the planning and load balancer loops until cancelled."""
        await self._replicator.load()
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._update_balancers(), name="balancers")
                while True:
                    if self._context.config.guests:
                        await self._tick()
                    await self._pause()
        finally:
            self._ready_at = None  # The RPC handlers outlive this task, and must not assign from stale state.

    async def _pause(self) -> None:
        """Wait for the next poll. A cluster without guests has nothing to plan, and shares its wake-ups."""
        await (asyncio.sleep if self._context.config.guests else sleep_until_tick)(POLL_INTERVAL_S)

    async def _update_balancers(self) -> None:
        """Keep the load balancers informed of where instances run.

        This is a separate task so that an unresponsive load balancer does not delay planning.
        """
        while True:
            if self._can_plan():
                pool_states = self._replicator.state.pools
                pool_states = pool_states | {
                    spec.name: replace(pool_state, runs=(*pool_state.wanted, *self._still_needed(spec)))
                    for spec in self._context.config.pools
                    if (pool_state := pool_states.get(spec.name)) is not None
                }
                await self._balancers.update(pool_states, self._registry.workers())
            await self._pause()

    def pending_tasks(self) -> Iterator[PendingTask]:
        """Yield the approval tasks for supervised pool changes and health policy restarts."""
        for task in self._proposals.tasks():
            yield PendingTask(task, partial(self._apply_decision, task.number))
        yield from self._health.pending_tasks()

    async def show(self) -> list[PoolShown]:
        """Return every pool's status from the planner, or from this node if the planner is unavailable."""
        planner = self._replicator.planner()
        if planner not in {None, self._context.me}:
            assert planner is not None
            with suppress(PeerUnavailableError):
                return await self._context.rpc.call(planner, SHOW, None)
        return self._local_status()

    def _local_status(self) -> list[PoolShown]:
        """Return the status of every pool according to this node.

        Workers report only to the planner, so no other node may mark them as lost.
        """
        has_all_reports = self._ready_at is not None and self._context.clock.monotonic() >= self._ready_at
        return self._views.build(self._loads, has_all_reports=has_all_reports)

    def worker_conditions(self) -> list[ConditionView]:
        """Return the active conditions of the workers that report to this node."""
        return self._registry.conditions()

    def monitoring_report(self) -> MonitoringStatus:
        """Return the pool and health policy status, or an empty report if this node is not the planner."""
        if self._ready_at is None:
            return MonitoringStatus()
        return MonitoringStatus(pools=self._local_status(), policies=self._health.views())

    async def start_order(self, balancers: Collection[str]) -> list[Together]:
        """Return every hierarchy and pool with its start and stop dependencies.

        `balancers` names the load balancer kits. Their hierarchies stop last, so that clients still get a
        response.
        """
        return await self._stop_all.start_order(balancers)

    async def execute(self, order: Order) -> Result:
        """Execute an operator's pool command, forwarding it to the planner if that is another node."""
        if order.do == MAINTENANCE and not order.pool:
            return await self._maintain_worker(order)
        planner = self._replicator.planner()
        if planner is None:
            return Result.rejected(message("pools-no-majority"))
        if planner == self._context.me:
            return await self._apply_command(order)
        try:
            return await self._context.rpc.call(planner, ORDER, order)
        except UnreadableReplyError:
            return Result.rejected(message("planner-unreadable", node=planner))
        except PeerUnavailableError as error:
            return Result.rejected(message("planner-unavailable", node=planner, why=str(error)))

    async def _maintain_worker(self, order: Order) -> Result:
        """Forward a maintenance command to the worker that it names, which stores its own maintenance."""
        try:
            return await self._context.rpc.call(NodeId(str(order.node)), MAINTAIN, order)
        except PeerUnavailableError as error:
            return Result.rejected(message("worker-maintenance-failed", node=str(order.node), why=str(error)))

    # Planning

    async def _tick(self) -> None:
        """Run one planning iteration, or reset the planning state if this node is not the planner."""
        now = self._context.clock.monotonic()
        was_stalled, self._last_tick_at = now - self._last_tick_at > POLL_INTERVAL_S + self._dead_after_s, now
        if self._replicator.planner() != self._context.me:
            self._ready_at = None
            for component in (
                self._proposals,
                self._health,
                self._shortages,
                self._losses,
                self._config_delays,
                self._registry,
            ):
                component.reset()
            return
        if self._ready_at is None or was_stalled:  # Give every worker time to find this planner and report.
            self._ready_at = now + 2 * self._dead_after_s
            self._trends.clear()
            self._losses.reset()
        if now - self._synced_at > SYNC_INTERVAL_S:
            await self._replicator.synchronize()
            await self._health.evaluate(self._balancers.with_request_stats(self._registry.metrics()))
            self._synced_at = now
        if self._can_plan():
            async with self._state_lock:
                await self._plan()
        self._last_tick_at = self._context.clock.monotonic()

    def _can_plan(self) -> bool:
        """Return whether this planner's startup delay has passed and its peers have the same pools."""
        is_ready = self._ready_at is not None and self._context.clock.monotonic() >= self._ready_at
        return is_ready and self._replicator.has_same_pools()

    async def _plan(self) -> None:
        """Decide on instance changes, advance rolling changes, update alarms, and replicate the new state."""
        specs, at_ms = {spec.name: spec for spec in self._context.config.pools}, self._context.clock.time_ms()
        current = self._replicator.state.pools
        pool_states = {
            name: adopt_instances(
                spec, current.get(name, PoolState()).pruned(spec.nodes, at_ms), self._registry.workers()
            )
            for name, spec in specs.items()
        }
        view = self._build_view(pool_states, at_ms)
        self._trends, self._loads, self._in_service = dict(view.trends), dict(view.loads), view.in_service
        self._shortages.update(
            {name: describe_shortage(spec, pool_states[name], view) for name, spec in specs.items()}
        )
        lost_workers = self._losses.update(self._registry.losses(), self._replicator.state.lost)
        self._config_delays.update(self._registry.rollout_delays)
        wanted = await self._registry.confirm_losses(plan_changes(list(specs.values()), pool_states, view))
        applied = list[Change]()
        for change in wanted:
            pool_state = pool_states.get(change.pool, PoolState())
            is_requested = change.why is ChangeReason.MAINTENANCE  # An operator has already decided.
            if is_requested or pool_state.mode_at(specs[change.pool], at_ms) is Mode.AUTOMATIC:
                pool_states[change.pool] = apply_change(pool_state, change, at_ms)
                applied.append(change)
        rolled = {
            name: self._advance_roll(specs[name], pool_state, view)
            for name, pool_state in pool_states.items()
        }
        halts = {name: result for name, result in rolled.items() if isinstance(result, Halt)}
        pool_states = {
            name: result.halted_state(in_english(result.reason)) if isinstance(result, Halt) else result
            for name, result in rolled.items()
        }
        pool_states |= self._proposals.update(
            [change for change in wanted if change not in applied], specs, pool_states, view
        )
        worker_version = self._registry.newest_version()
        has_changed = (
            pool_states != current
            or worker_version > self._replicator.state.number
            or lost_workers != self._replicator.state.lost
        )
        if (
            has_changed
            and (
                await self._replicator.propose(pool_states, above=worker_version, lost=lost_workers)
            ).accepted
        ):
            for change in applied:
                self._context.emit(Kind.POOL_CHANGED, Severity.INFO, describe_change(change))
            self._report_expired_maintenance(current, pool_states)
            for name, halt in halts.items():
                self._context.emit(
                    Kind.POOL_CHANGED, Severity.ALARM, message("halted", pool=name, why=halt.reason)
                )
            await self._registry.wake_workers(applied)

    def _report_expired_maintenance(
        self, before: Mapping[HierarchyId, PoolState], after: Mapping[HierarchyId, PoolState]
    ) -> None:
        for name, pool_state in after.items():
            if name in before and before[name].maintenance and not pool_state.maintenance:
                self._context.emit(Kind.MAINTENANCE, Severity.WARNING, message("maintenance-over", name=name))

    def _advance_roll(self, spec: PoolSpec, pool_state: PoolState, view: PlannerInput) -> PoolState | Halt:
        """Advance a pool's rolling change, if any. Return the new pool state, or a `Halt` on failure."""
        roll = pool_state.roll
        if roll is None or roll.halted:
            return pool_state
        for node in spec.nodes:
            result = self._registry.hook_result(spec.name, node)
            if result is not None and result.roll == roll.number:
                if isinstance(
                    updated := rolling.handle_program_exit(
                        pool_state,
                        node,
                        with_output(*separate_output(result.trouble, result.output)),
                        view.at_ms,
                    ),
                    Halt,
                ):
                    return updated
                pool_state = updated
        free, down = (
            free_nodes(spec, pool_state, view),
            self._balancers.unhealthy_nodes(spec.name, pool_state.runs),
        )
        return rolling.advance(
            spec, pool_state, PoolObservation(at_ms=view.at_ms, workers=view.workers, free=free, down=down)
        )

    def _is_exempt(self, _policy: Policy, subject: PolicySubject) -> bool:
        """Return whether an instance is exempt from health policy restarts.

        It is exempt if its pool is in manual mode or was removed, or if it or its worker is in maintenance.
        """
        spec = next((pool for pool in self._context.config.pools if pool.name == subject.name), None)
        if spec is None:  # A reload has removed the pool.
            return True
        pool_state = self._replicator.state.pools.get(subject.name, PoolState())
        return (
            pool_state.mode_at(spec, self._context.clock.time_ms()) is Mode.MANUAL
            or pool_state.maintenance is not None
            or self._registry.worker(subject.node).resting
        )

    def _find_restart_blocker(self, subject: PolicySubject) -> Rejection | None:
        """Return a rejection that blocks health policy restarts while the pool's rolling change is halted.

        After a failed change, an instance that is still working might not start again.
        """
        roll = self._replicator.state.pools.get(subject.name, PoolState()).roll
        return (
            Rejection(message("roll-is-halted", pool=subject.name))
            if roll is not None and roll.halted
            else None
        )

    async def _check_spare(self, _policy: Policy, subject: PolicySubject) -> Rejection | None:
        """Return a rejection if a restart would halt for lack of a spare worker, and so need an operator."""
        spec = next(pool for pool in self._context.config.pools if pool.name == subject.name)
        pool_state = self._replicator.state.pools.get(spec.name, PoolState())
        view = PlannerInput(at_ms=self._context.clock.time_ms(), workers=self._registry.workers())
        if (
            pool_state.is_rolling
            or len(pool_state.runs) > spec.least
            or free_nodes(spec, pool_state, view)
            or self._balancers.unhealthy_nodes(spec.name, [subject.node])
        ):
            return None
        return Rejection(message("restart-needs-spare", least=spec.least))

    async def _restart_instance(self, _policy: Policy, subject: PolicySubject) -> Rejection | None:
        """Restart one pool instance through a single-node rolling change, or return the rejection."""
        if all(spec.name != subject.name for spec in self._context.config.pools):
            return Rejection(message("pool-removed", pool=subject.name))
        async with self._state_lock:
            pool_states = self._replicator.state.pools
            pool_state = pool_states.get(subject.name, PoolState())
            if pool_state.roll is not None or subject.node not in pool_state.runs:
                return Rejection(message("pool-rolling-waits", pool=subject.name))
            pool_state = replace(
                pool_state,
                roll=Roll(
                    number=self._context.clock.time_ms(), left=(subject.node,), settle_ms=RESTART_SETTLE_MS
                ),
            )
            result = await self._replicator.propose({**pool_states, subject.name: pool_state})
        return None if result.accepted else Rejection(result.message)

    def _build_view(self, pool_states: Mapping[HierarchyId, PoolState], at_ms: int) -> PlannerInput:
        """Build the planner's input from the worker reports and each pool's load.

        The load is taken from the load balancers if they provide it, and otherwise from the workers' average
        CPU use.
        """
        workers = {
            node: self._balancers.as_served(worker) for node, worker in self._registry.workers().items()
        }
        loads = dict[HierarchyId, float]()
        trends = dict[HierarchyId, Trend]()
        for spec in self._context.config.pools:
            runs = pool_states.get(spec.name, PoolState()).runs
            samples = [workers[node].cpu for node in runs if node in workers and workers[node].heard]
            cpu = [sample for sample in samples if sample is not None]
            load = self._balancers.load(spec.name, len(samples))
            if load is None and cpu and len(cpu) == len(samples):
                load = sum(cpu) / len(cpu)
            if load is not None:
                loads[spec.name] = load
            trends[spec.name] = self._trends.get(spec.name, Trend()).updated(
                loads.get(spec.name), len(samples), at_ms, is_late=self._balancers.is_late(spec.name)
            )
        in_service = self._context.cluster.running_hierarchies()
        return PlannerInput(at_ms=at_ms, workers=workers, in_service=in_service, loads=loads, trends=trends)

    # Requests from workers and operators

    async def _handle_report(self, report: WorkerReport) -> Assignment:
        """Record a worker's report, and return its assignment, or only the planner's name if not planning."""
        worker, planner = NodeId(report.node), self._replicator.planner()
        is_known = self._registry.record(report)
        if not is_known or planner != self._context.me or not self._can_plan():
            return Assignment(ask=planner or "")
        config, state = self._context.config, self._replicator.state
        sends_config = self._replicator.has_same_config() and worker == self._registry.next_to_reconfigure(
            state.pools
        )
        return Assignment(
            ask=planner,
            number=state.number,
            runs=[str(spec.name) for spec in config.pools if self._should_run(spec, worker)],
            errands=[hook for spec in config.pools if (hook := self._due_hook(spec, worker)) is not None],
            config=config.text if sends_config else None,
            digest=config.digest if sends_config else "",
            maintenance={
                name: pool.maintenance.until_ms for name, pool in state.pools.items() if pool.maintenance
            },
        )

    def _should_run(self, spec: PoolSpec, node: NodeId) -> bool:
        """Return whether a worker should be running an instance of a pool.

        An instance that is no longer placed on the worker keeps running while it is still needed, and then
        drains. A stopped instance does not start until the pool's `after` hierarchies are in service.
        """
        pool_state = self._replicator.state.pools.get(spec.name, PoolState())
        state = self._registry.worker(node).instances.get(spec.name, InstanceState.DOWN)
        is_wanted = node in pool_state.wanted
        if not is_wanted and state is InstanceState.UP and node not in self._still_needed(spec):
            return self._balancers.still_serves(spec.name, node, keep_sessions=not pool_state.is_down)
        if is_wanted or state is not InstanceState.STOPPING:
            self._balancers.reset_drain(spec.name, node)
        waits = state is InstanceState.DOWN and not self._in_service.issuperset(spec.after)
        return (is_wanted or state is InstanceState.UP) and not waits

    def _still_needed(self, spec: PoolSpec) -> list[NodeId]:
        workers, pool_state = (
            self._registry.workers(),
            self._replicator.state.pools.get(spec.name, PoolState()),
        )
        return still_needed(spec, pool_state, workers, self._balancers.as_served)

    def _due_hook(self, spec: PoolSpec, node: NodeId) -> UpdateHook | None:
        """Return the update program that `node` should run now for a pool's rolling change, or None."""
        roll = self._replicator.state.pools.get(spec.name, PoolState()).roll
        if roll is None or roll.halted or roll.now != node or roll.step is not Step.RUN:
            return None
        return UpdateHook(pool=spec.name, roll=roll.number, program=roll.program)

    async def _handle_show(self, _request: None) -> list[PoolShown]:
        return self._local_status()

    async def _apply_command(self, order: Order) -> Result:
        """Apply an operator's pool command to the desired state, and replicate it to the voting nodes."""
        if order.do == HIERARCHY_OUT:
            async with self._state_lock:
                return await self._stop_all.record_stop(HierarchyId(order.pool), order.term)
        spec = next((pool for pool in self._context.config.pools if pool.name == order.pool), None)
        if spec is None:
            pool_names = ", ".join(pool.name for pool in self._context.config.pools) or "none"
            return Result.rejected(message("pool-unknown", pool=order.pool, pools=pool_names))
        if order.node is not None and order.node not in spec.nodes:
            return Result.rejected(
                message("pool-not-on-node", pool=spec.name, node=order.node, nodes=spec.nodes)
            )
        async with self._state_lock:
            pool_states = self._replicator.state.pools
            current, at_ms = pool_states.get(spec.name, PoolState()), self._context.clock.time_ms()
            lost_nodes = lost_instances(
                spec, current, PlannerInput(at_ms=at_ms, workers=self._registry.workers())
            )
            unhealthy = self._balancers.unhealthy_nodes(spec.name, current.runs)
            updated, description = apply_command(
                spec, current, order, at_ms, lost=lost_nodes, unhealthy=unhealthy
            )
            if updated is None:
                return Result.rejected(description)
            if not (result := await self._replicator.propose({**pool_states, spec.name: updated})).accepted:
                return result
        kind, severity = (
            (Kind.MAINTENANCE, Severity.WARNING) if order.do == MAINTENANCE else (Kind.COMMAND, Severity.INFO)
        )
        self._context.emit(kind, severity, describe_command(order, description))
        unsaved = self._replicator.unsaved_nodes()
        return Result.done(
            join_lines(description, message("pools-unsaved", nodes=unsaved) if unsaved else "")
        )

    async def _apply_decision(self, number: int, accept: bool) -> Result:
        """Apply an operator's decision on a proposed pool change. A second decision on it is rejected."""
        change = self._proposals.pop(number)
        if change is None:
            return Result.rejected(message("task-answered", number=number))
        at_ms = self._context.clock.time_ms()
        async with self._state_lock:
            pool_states = self._replicator.state.pools
            pool_state = pool_states.get(change.pool, PoolState())
            pool_state = (
                apply_change(pool_state, change, at_ms)
                if accept
                else reject_change(pool_state, change, at_ms + DENIAL_PERIOD_MS)
            )
            if not (
                result := await self._replicator.propose({**pool_states, change.pool: pool_state})
            ).accepted:
                return result
        if accept:
            self._context.emit(Kind.POOL_CHANGED, Severity.INFO, describe_change(change))
        return Result.done(describe_change(change) if accept else message("refused"))

    @property
    def _dead_after_s(self) -> float:
        return self._context.config.cluster.heartbeat.dead_after_ms / 1_000
