"""What people see of pools, from what is agreed and what workers told last."""

from __future__ import annotations

from collections.abc import Mapping

from agent.core.ids import HierarchyId, NodeId
from agent.pools.model import InstanceState, PoolSpec
from agent.pools.reports import InstanceView, PoolShown
from agent.pools.state import PoolState
from agent.runtime.context import ServiceContext
from agent.services.pools.balancers import Balancers
from agent.services.pools.commands import progress
from agent.services.pools.replication import StateReplicator
from agent.services.pools.worker_registry import WorkerRegistry

LOST = "lost"  # an instance whose node isn't heard


class Views:
    """As one node that votes knows it."""

    def __init__(
        self, context: ServiceContext, agreement: StateReplicator, heard: WorkerRegistry, balancers: Balancers
    ) -> None:
        self._context, self._agreement = context, agreement
        self._heard, self._balancers = heard, balancers

    def all(self, loads: Mapping[HierarchyId, float], *, hears_all: bool) -> list[PoolShown]:
        """Every pool that the cluster runs; `loads`: of those that are known; `hears_all`: whoever lives."""
        pages, at_ms = self._agreement.book.pools, self._context.clock.time_ms()
        silent = [node for node, worker in self._heard.workers().items() if hears_all and not worker.heard]
        planner = self._agreement.planner() if self._agreement.has_same_pools() else None
        return [
            PoolShown(
                name=spec.name,
                mode=(page := pages.get(spec.name, PoolState())).mode_at(spec, at_ms).value,
                least=spec.least,
                most=spec.most,
                instances=[self._instance(spec, page, node, hears_all=hears_all) for node in spec.nodes],
                stopped=page.stopped,
                load=loads.get(spec.name),
                rolling=progress(page, silent, self._unready(spec, page) if hears_all else ()),
                left=len(page.roll.left) if page.roll is not None else 0,
                halted=page.roll is not None and not page.is_rolling,
                planned_by=planner or "",
            )
            for spec in self._context.config.pools
        ]

    def _unready(self, spec: PoolSpec, page: PoolState) -> list[NodeId]:
        served = (
            self._balancers.as_served(self._heard.worker(node)) for node in page.runs if node in spec.nodes
        )
        return [
            each.node
            for each in served
            if not each.heard or each.instances.get(spec.name) is not InstanceState.UP
        ]

    def _instance(self, spec: PoolSpec, page: PoolState, node: NodeId, *, hears_all: bool) -> InstanceView:
        worker, report = self._heard.worker(node), self._heard.report(node)
        follows = report is not None and report.number >= self._agreement.book.number
        known = worker.instances if follows or not page.stopped else {}  # one may have started meanwhile
        state = known.get(spec.name, InstanceState.UNKNOWN).value
        return InstanceView(
            node=node,
            belongs=node in page.runs,
            state=LOST if hears_all and not worker.heard else state,
            stopped=node in page.not_on,
            why=report.why.get(spec.name, "") if report is not None else "",
            cpu=worker.cpu,
            memory_free_mib=worker.memory_free_mib,
            member=self._balancers.name_of(spec.name, node),
        )
