"""Stores the latest report of each worker, and derives from them the information that the planner needs."""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from agent.api.reports.condition_view import ConditionView
from agent.comm.rpc import PeerUnavailableError
from agent.core.conditions import Condition
from agent.core.effects import Kind
from agent.core.ids import HierarchyId, NodeId
from agent.core.text.phrases import Phrase, message
from agent.notify.conditions import condition_view
from agent.plan.pools.health import HealthMetrics
from agent.plan.pools.model import InstanceState, Worker
from agent.plan.pools.planner import Change
from agent.plan.pools.state import PoolState
from agent.pools.health_policies import PolicySubject
from agent.pools.messages import POLL, HookResult, WorkerReport
from agent.runtime.context import ServiceContext

_CHANGING = (InstanceState.STARTING, InstanceState.STOPPING)
_NOT_RUNNING = (None, InstanceState.DOWN, InstanceState.FAILED)


class _LastReport(NamedTuple):
    """A worker's most recent report and the monotonic time at which it arrived."""

    at_s: float
    report: WorkerReport
    worker: Worker  # The report converted to the planner's model.


class WorkerRegistry:
    """The latest status report of each worker. Reports from nodes that are not configured are ignored."""

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._reports: dict[NodeId, _LastReport] = {}
        # Why a configuration's rollout to workers is waiting, by digest.
        self.rollout_delays: Mapping[str, Phrase] = {}

    def reset(self) -> None:
        """End the condition about a halted rollout, because it has resumed or another node is the planner."""
        self._context.conditions.clear(Kind.CONFIG_REFUSED, "rollout")

    def conditions(self) -> list[ConditionView]:
        """Return the active conditions of the workers that report to this node."""
        views, digest = list[ConditionView](), self._context.config.digest
        for report in filter(None, map(self.report, self._context.config.guests)):
            views += report.conditions
            if report.refused == digest:  # Only the planner knows whether that is still the current one.
                rejection = Condition(
                    Kind.CONFIG_REFUSED, "rollout", message("worker-rejects", digest=digest)
                )
                views.append(condition_view(rejection, report.node))
        return views

    def record(self, report: WorkerReport) -> bool:
        """Store a worker's report. Return False and ignore it if the node is not a worker of this cluster."""
        node = NodeId(report.node)
        if node not in self._context.config.guests:
            return False
        self._reports[node] = _LastReport(self._context.clock.monotonic(), report, report.to_worker())
        return True

    def worker(self, node: NodeId) -> Worker:
        """Return the planner's model of a worker, which is unreachable after `dead_after` of silence."""
        known = self._last_report(node)
        if known is None:
            return Worker(node=node, heard=False)
        silent_ms = round((self._context.clock.monotonic() - known.at_s) * 1_000)
        if silent_ms < self._context.config.cluster.heartbeat.dead_after_ms:
            return known.worker
        return replace(known.worker, heard=False, silent_ms=silent_ms)

    def report(self, node: NodeId) -> WorkerReport | None:
        """Return a worker's latest report, or None if it has not reported within `dead_after`."""
        known = self._last_report(node)
        return known.report if known is not None and self.worker(node).heard else None

    def workers(self) -> dict[NodeId, Worker]:
        """Return the planner's model of every configured worker."""
        return {node: self.worker(node) for node in self._context.config.guests}

    def losses(self) -> dict[str, Phrase | None]:
        """Return a "worker lost" message for each unreachable worker, and None for each reachable one."""
        return {node: _loss_message(worker) for node, worker in self.workers().items()}

    async def confirm_losses(self, wanted: Sequence[Change]) -> list[Change]:
        """Return `wanted` without the replacements of lost workers that a direct poll does not confirm.

        A replacement is confirmed if the lost worker does not respond and its substitute, if any, does. A
        report may merely be late because the worker is searching for the planner. If neither worker responds,
        this node may be the one that is isolated.
        """
        replacements = [
            change for change in wanted if change.stop is not None and not self.worker(change.stop).heard
        ]
        nodes = sorted(
            {node for change in replacements for node in (change.stop, change.start) if node is not None}
        )
        results = await asyncio.gather(*map(self._poll, nodes))
        responsive = {node for node, responded in zip(nodes, results, strict=True) if responded}
        return [
            change
            for change in wanted
            if change not in replacements
            or (change.stop not in responsive and change.start in {None, *responsive})
        ]

    async def wake_workers(self, changes: Sequence[Change]) -> None:
        """Poll the workers that should start an instance, so that they fetch their assignment immediately."""
        nodes = sorted({change.start for change in changes if change.start is not None})
        await asyncio.gather(*map(self._poll, nodes))

    async def _poll(self, node: NodeId) -> bool:
        try:
            return self.record(await self._context.rpc.call(node, POLL, None))
        except PeerUnavailableError:
            return False

    def hook_result(self, pool: HierarchyId, node: NodeId) -> HookResult | None:
        """Return the result of the update program that a worker last ran for a pool, or None."""
        known = self._last_report(node)
        return known.report.ran.get(pool) if known is not None else None

    def newest_version(self) -> int:
        """Return the highest version of the desired state that any worker has applied."""
        return max((entry.report.number for entry in self._reports.values()), default=0)

    def metrics(self) -> dict[PolicySubject, HealthMetrics]:
        """Return the health metrics of every instance that is up on a reachable worker."""
        reports = [
            report for node in self._context.config.guests if (report := self.report(node)) is not None
        ]
        return {
            PolicySubject(spec.name, NodeId(report.node)): HealthMetrics(
                age_ms=report.ages_ms.get(spec.name),
                memory=report.memory.get(spec.name),
                response_ms=report.answers_ms.get(spec.name),
                command_values=report.command_values.get(spec.name, {}),
            )
            for report in reports
            for spec in self._context.config.pools
            if report.instances.get(spec.name) == InstanceState.UP.value
        }

    def next_to_reconfigure(self, pool_states: Mapping[HierarchyId, PoolState]) -> NodeId | None:
        """Return the next worker to receive the current configuration, and update `rollout_delays`.

        Workers are updated one at a time, and the rollout stops once the configuration has made an instance
        fail. Activation may restart an instance, so a worker is chosen only while all other instances of its
        pools are up.
        """
        digest, outdated, self.rollout_delays = self._context.config.digest, list[NodeId](), {}
        if all(entry.report.digest == digest for entry in self._reports.values()):
            self.reset()
            return None  # This is the usual case, and it must be fast because it runs for every report.
        reports = [
            latest for node in self._context.config.guests if (latest := self.report(node)) is not None
        ]
        for report in reports:
            node = NodeId(report.node)
            if digest not in {report.digest, report.refused}:
                outdated.append(node)
            elif any(
                node in pool_state.runs and self.worker(node).instances.get(pool) in _CHANGING
                for pool, pool_state in pool_states.items()
            ):
                return None
        broken = [
            (pool, latest.node)
            for latest in reports
            for pool, failed_with in latest.failed_with.items()
            if failed_with == digest
        ]
        if outdated and broken:
            text = message("config-broke", pool=broken[0][0], node=broken[0][1])
            self._context.conditions.set(Kind.CONFIG_REFUSED, "rollout", text)
            return None
        self.reset()
        candidates = [
            node
            for node in outdated
            if all(self._tolerates_restart(node, *item) for item in pool_states.items())
        ]
        if outdated and not candidates:
            self.rollout_delays = {
                digest: message(
                    "workers-wait", digest=digest, nodes=outdated, until=self._rollout_condition(pool_states)
                )
            }
        return min(candidates, key=self._is_idle, default=None)

    def _rollout_condition(self, pool_states: Mapping[HierarchyId, PoolState]) -> Phrase:
        lacking = [
            (pool, node)
            for pool, pool_state in pool_states.items()
            for node in pool_state.runs
            if not self._is_up(pool, node)
        ]
        if not lacking:
            return message("all-up")
        pool, node = min(lacking)
        return message("up-or-removed", pool=pool, node=node)

    def _tolerates_restart(self, node: NodeId, pool: HierarchyId, pool_state: PoolState) -> bool:
        """Return whether a pool can tolerate a restart on `node`.

        That is the case if all its other instances are up, or if `node` runs no instance of the pool.
        """
        others_up = all(self._is_up(pool, other) for other in pool_state.runs if other != node)
        return others_up or self.worker(node).instances.get(pool) in _NOT_RUNNING

    def _is_up(self, pool: HierarchyId, node: NodeId) -> bool:
        worker = self.worker(node)
        return worker.heard and worker.instances.get(pool) is InstanceState.UP

    def _is_idle(self, node: NodeId) -> bool:
        """Return whether a worker has no instance that is up.

        Idle workers get a new configuration last, because they may have to replace an instance that it
        breaks.
        """
        return InstanceState.UP not in self.worker(node).instances.values()

    def _last_report(self, node: NodeId) -> _LastReport | None:
        return self._reports.get(node) if node in self._context.config.guests else None


def _loss_message(worker: Worker) -> Phrase | None:
    if worker.heard:
        return None
    pools = [name for name, state in worker.instances.items() if state not in _NOT_RUNNING]
    return (
        message("worker-lost-with", node=worker.node, pools=pools)
        if pools
        else message("worker-lost", node=worker.node)
    )
