"""What workers told last, as whoever plans sees it."""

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
    """A worker's last report."""

    at_s: float
    report: WorkerReport
    worker: Worker  # the same in the planner's words


class WorkerRegistry:
    """The workers' reports. Those of nodes that the configuration doesn't have count for nothing."""

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._reports: dict[NodeId, _LastReport] = {}
        self.held_up: Mapping[str, Phrase] = {}  # a configuration with which workers wait, and why
        self._broken = ""  # the digest of a configuration that broke an instance, once people know it

    def take(self, report: WorkerReport) -> bool:
        """Keep it; False: this isn't a worker of the cluster."""
        node = NodeId(report.node)
        if node not in self._context.config.guests:
            return False
        self._reports[node] = _LastReport(self._context.clock.monotonic(), report, report.worker())
        return True

    def worker(self, node: NodeId) -> Worker:
        """In the planner's words."""
        known = self._known(node)
        if known is None:
            return Worker(node=node, heard=False)
        silent_ms = round((self._context.clock.monotonic() - known.at_s) * 1_000)
        if silent_ms < self._context.config.cluster.heartbeat.dead_after_ms:
            return known.worker
        return replace(known.worker, heard=False, silent_ms=silent_ms)

    def report(self, node: NodeId) -> WorkerReport | None:
        """Its last one, if it is heard."""
        known = self._known(node)
        return known.report if known is not None and self.worker(node).heard else None

    def workers(self) -> dict[NodeId, Worker]:
        """All of them."""
        return {node: self.worker(node) for node in self._context.config.guests}

    def losses(self) -> dict[str, Phrase | None]:
        """What is wrong with each worker; None: it is heard."""
        return {node: _loss(worker) for node, worker in self.workers().items()}

    async def confirmed(self, wanted: Sequence[Change]) -> list[Change]:
        """Those whose lost worker is: it is asked, and so is who takes its place.

        A report may be late because a worker looks for whoever plans; and where nobody answers, this node
        may be cut off itself.
        """
        silent = [each for each in wanted if each.stop is not None and not self.worker(each.stop).heard]
        nodes = sorted({node for each in silent for node in (each.stop, each.start) if node is not None})
        told = await asyncio.gather(*map(self._ask, nodes))
        answer = {node for node, answers in zip(nodes, told, strict=True) if answers}
        return [
            each
            for each in wanted
            if each not in silent or (each.stop not in answer and each.start in {None, *answer})
        ]

    async def call(self, done: Sequence[Change]) -> None:
        """Have those who are to start an instance fetch their orders, ahead of their next report."""
        nodes = sorted({each.start for each in done if each.start is not None})
        await asyncio.gather(*map(self._ask, nodes))

    async def _ask(self, node: NodeId) -> bool:
        try:
            return self.take(await self._context.rpc.call(node, POLL, None))
        except PeerUnavailableError:
            return False

    def ran(self, pool: HierarchyId, node: NodeId) -> Ran | None:
        """The program of a rolling change that ended there last."""
        known = self._known(node)
        return known.report.ran.get(pool) if known is not None else None

    def newest_number(self) -> int:
        """Of the books that workers have followed: whoever plans has to go on from there."""
        return max((said.report.number for said in self._reports.values()), default=0)

    def figures(self) -> dict[PolicySubject, Figures]:
        """Of all instances that are up."""
        reports = [each for node in self._context.config.guests if (each := self.report(node)) is not None]
        return {
            PolicySubject(spec.name, NodeId(each.node)): Figures(
                age_ms=each.ages_ms.get(spec.name),
                memory=each.memory.get(spec.name),
                answer_ms=each.answers_ms.get(spec.name),
            )
            for each in reports
            for spec in self._context.config.pools
            if each.instances.get(spec.name) == InstanceState.UP.value
        }

    def next_to_change(self, pages: Mapping[HierarchyId, PoolState]) -> NodeId | None:
        """Who takes up the configuration now: one after the other, and nobody once it has broken something.

        An instance may begin anew for it, so all others of its pool are up then.
        """
        digest, behind, self.held_up = self._context.config.digest, list[NodeId](), {}
        if all(said.report.digest == digest for said in self._reports.values()):
            return None  # as a rule; this is asked for each report
        reports = [each for node in self._context.config.guests if (each := self.report(node)) is not None]
        for report in reports:
            node = NodeId(report.node)
            if digest not in {report.digest, report.refused}:
                behind.append(node)
            elif any(
                node in page.runs and self.worker(node).instances.get(pool) in _CHANGING
                for pool, page in pages.items()
            ):
                return None
        broken = [
            (pool, each.node)
            for each in reports
            for pool, failed_with in each.failed_with.items()
            if failed_with == digest
        ]
        if behind and broken:
            self._tell_broken(digest, *broken[0])
            return None
        able = [node for node in behind if all(self._can_miss(node, *each) for each in pages.items())]
        if behind and not able:
            self.held_up = {
                digest: say("workers-wait", digest=digest, nodes=behind, until=self._awaited(pages))
            }
        return min(able, key=self._is_idle, default=None)

    def _awaited(self, pages: Mapping[HierarchyId, PoolState]) -> Phrase:
        lacking = [
            (pool, node) for pool, page in pages.items() for node in page.runs if not self._is_up(pool, node)
        ]
        if not lacking:
            return say("all-up")
        pool, node = min(lacking)
        return say("up-or-removed", pool=pool, node=node)

    def _can_miss(self, node: NodeId, pool: HierarchyId, page: PoolState) -> bool:
        """Does the pool have all its other instances, if it has one there?"""
        is_whole = all(self._is_up(pool, each) for each in page.runs if each != node)
        return is_whole or self.worker(node).instances.get(pool) in _RUNS_NOT

    def _is_up(self, pool: HierarchyId, node: NodeId) -> bool:
        worker = self.worker(node)
        return worker.heard and worker.instances.get(pool) is InstanceState.UP

    def _is_idle(self, node: NodeId) -> bool:
        """Such a one comes last: it may have to take the place of one that the configuration breaks."""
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
    ran = [name for name, state in worker.instances.items() if state not in _RUNS_NOT]
    return (
        say("worker-lost-with", node=worker.node, pools=ran) if ran else say("worker-lost", node=worker.node)
    )
