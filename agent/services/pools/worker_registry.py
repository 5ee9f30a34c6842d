"""Stores the latest report of each worker, and derives from them the information that the planner needs."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from agent.comm.rpc import PeerUnavailableError
from agent.core.effects import Kind, Severity
from agent.core.ids import HierarchyId, NodeId
from agent.core.phrases import Phrase, say
from agent.pools.health import Figures
from agent.pools.model import InstanceState, Worker
from agent.pools.planner import Change
from agent.pools.state import PoolState
from agent.runtime.context import ServiceContext
from agent.services.health_policies import PolicySubject
from agent.services.pools.messages import POLL, Ran, WorkerReport

_CHANGING = (InstanceState.STARTING, InstanceState.STOPPING)
_RUNS_NOT = (None, InstanceState.DOWN, InstanceState.FAILED)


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
        self.held_up: Mapping[str, Phrase] = {}
        # The digest of the last configuration that was reported to have broken an instance.
        self._broken = ""

    def take(self, report: WorkerReport) -> bool:
        """Store a worker's report. Return False and ignore it if the node is not a worker of this cluster."""
        node = NodeId(report.node)
        if node not in self._context.config.guests:
            return False
        self._reports[node] = _LastReport(self._context.clock.monotonic(), report, report.worker())
        return True

    def worker(self, node: NodeId) -> Worker:
        """Return the planner's model of a worker, which is unreachable after `dead_after` of silence."""
        known = self._known(node)
        if known is None:
            return Worker(node=node, heard=False)
        silent_ms = round((self._context.clock.monotonic() - known.at_s) * 1_000)
        if silent_ms < self._context.config.cluster.heartbeat.dead_after_ms:
            return known.worker
        return replace(known.worker, heard=False, silent_ms=silent_ms)

    def report(self, node: NodeId) -> WorkerReport | None:
        """Return a worker's latest report, or None if it has not reported within `dead_after`."""
        known = self._known(node)
        return known.report if known is not None and self.worker(node).heard else None

    def workers(self) -> dict[NodeId, Worker]:
        """Return the planner's model of every configured worker."""
        return {node: self.worker(node) for node in self._context.config.guests}

    def losses(self) -> dict[str, Phrase | None]:
        """Return a "worker lost" message for each unreachable worker, and None for each reachable one."""
        return {node: _loss(worker) for node, worker in self.workers().items()}

    async def confirmed(self, wanted: Sequence[Change]) -> list[Change]:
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
        results = await asyncio.gather(*map(self._ask, nodes))
        responsive = {node for node, responded in zip(nodes, results, strict=True) if responded}
        return [
            change
            for change in wanted
            if change not in replacements
            or (change.stop not in responsive and change.start in {None, *responsive})
        ]

    async def call(self, done: Sequence[Change]) -> None:
        """Poll the workers that should start an instance, so that they fetch their assignment immediately."""
        nodes = sorted({change.start for change in done if change.start is not None})
        await asyncio.gather(*map(self._ask, nodes))

    async def _ask(self, node: NodeId) -> bool:
        try:
            return self.take(await self._context.rpc.call(node, POLL, None))
        except PeerUnavailableError:
            return False

    def ran(self, pool: HierarchyId, node: NodeId) -> Ran | None:
        """Return the result of the update program that a worker last ran for a pool, or None."""
        known = self._known(node)
        return known.report.ran.get(pool) if known is not None else None

    def newest_number(self) -> int:
        """Return the highest version of the desired state that any worker has applied."""
        return max((entry.report.number for entry in self._reports.values()), default=0)

    def figures(self) -> dict[PolicySubject, Figures]:
        """Return the health metrics of every instance that is up on a reachable worker."""
        reports = [
            report for node in self._context.config.guests if (report := self.report(node)) is not None
        ]
        return {
            PolicySubject(spec.name, NodeId(report.node)): Figures(
                age_ms=report.ages_ms.get(spec.name),
                memory=report.memory.get(spec.name),
                answer_ms=report.answers_ms.get(spec.name),
            )
            for report in reports
            for spec in self._context.config.pools
            if report.instances.get(spec.name) == InstanceState.UP.value
        }

    def next_to_change(self, pages: Mapping[HierarchyId, PoolState]) -> NodeId | None:
        """Return the next worker to receive the current configuration, and update `rollout_delays`.

        Workers are updated one at a time, and the rollout stops once the configuration has made an instance
        fail. Activation may restart an instance, so a worker is chosen only while all other instances of its
        pools are up.
        """
        digest, outdated, self.held_up = self._context.config.digest, list[NodeId](), {}
        if all(entry.report.digest == digest for entry in self._reports.values()):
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
                for pool, pool_state in pages.items()
            ):
                return None
        broken = [
            (pool, latest.node)
            for latest in reports
            for pool, failed_with in latest.failed_with.items()
            if failed_with == digest
        ]
        if outdated and broken:
            self._tell_broken(digest, *broken[0])
            return None
        candidates = [node for node in outdated if all(self._can_miss(node, *item) for item in pages.items())]
        if outdated and not candidates:
            self.held_up = {
                digest: say("workers-wait", digest=digest, nodes=outdated, until=self._awaited(pages))
            }
        return min(candidates, key=self._is_idle, default=None)

    def _awaited(self, pages: Mapping[HierarchyId, PoolState]) -> Phrase:
        lacking = [
            (pool, node)
            for pool, pool_state in pages.items()
            for node in pool_state.runs
            if not self._is_up(pool, node)
        ]
        if not lacking:
            return say("all-up")
        pool, node = min(lacking)
        return say("up-or-removed", pool=pool, node=node)

    def _can_miss(self, node: NodeId, pool: HierarchyId, page: PoolState) -> bool:
        """Return whether a pool can tolerate a restart on `node`.

        That is the case if all its other instances are up, or if `node` runs no instance of the pool.
        """
        others_up = all(self._is_up(pool, other) for other in page.runs if other != node)
        return others_up or self.worker(node).instances.get(pool) in _RUNS_NOT

    def _is_up(self, pool: HierarchyId, node: NodeId) -> bool:
        worker = self.worker(node)
        return worker.heard and worker.instances.get(pool) is InstanceState.UP

    def _is_idle(self, node: NodeId) -> bool:
        """Return whether a worker has no instance that is up.

        Idle workers get a new configuration last, because they may have to replace an instance that it
        breaks.
        """
        return InstanceState.UP not in self.worker(node).instances.values()

    def _tell_broken(self, digest: str, pool: str, node: str) -> None:
        if self._broken != digest:
            self._broken = digest
            text = say("config-broke", pool=pool, node=node)
            self._context.emit(Kind.CONFIG_REFUSED, Severity.WARNING, text)

    def _known(self, node: NodeId) -> _LastReport | None:
        return self._reports.get(node) if node in self._context.config.guests else None


def _loss(worker: Worker) -> Phrase | None:
    if worker.heard:
        return None
    pools = [name for name, state in worker.instances.items() if state not in _RUNS_NOT]
    return (
        say("worker-lost-with", node=worker.node, pools=pools)
        if pools
        else say("worker-lost", node=worker.node)
    )
