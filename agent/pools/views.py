"""Builds the status that `kage pools` shows from the desired state and the workers' latest reports."""

from collections.abc import Mapping

from agent.api.reports.pools import InstanceView, PoolShown
from agent.core.ids import HierarchyId, NodeId
from agent.plan.pools.model import InstanceState, PoolSpec
from agent.plan.pools.state import PoolState
from agent.pools.balancers import Balancers
from agent.pools.commands import progress
from agent.pools.replication import StateReplicator
from agent.pools.worker_registry import WorkerRegistry
from agent.runtime.context import ServiceContext

LOST = "lost"  # The displayed state of an instance whose worker has stopped reporting.


class PoolStatusBuilder:
    """Builds pool status reports from the information that this voting node has."""

    def __init__(
        self,
        context: ServiceContext,
        replicator: StateReplicator,
        registry: WorkerRegistry,
        balancers: Balancers,
    ) -> None:
        self._context, self._replicator = context, replicator
        self._registry, self._balancers = registry, balancers

    def build(self, loads: Mapping[HierarchyId, float], *, has_all_reports: bool) -> list[PoolShown]:
        """Return the status of every managed pool.

        `loads` has the load of each pool for which it is known. `has_all_reports` means that every live
        worker has had time to report to this node, so a worker without a recent report is shown as lost.
        """
        pool_states, at_ms = self._replicator.state.pools, self._context.clock.time_ms()
        unreachable = [
            node for node, worker in self._registry.workers().items() if has_all_reports and not worker.heard
        ]
        planner = self._replicator.planner() if self._replicator.has_same_pools() else None
        return [
            PoolShown(
                name=spec.name,
                mode=(pool_state := pool_states.get(spec.name, PoolState())).mode_at(spec, at_ms).value,
                least=spec.least,
                most=spec.most,
                instances=[
                    self._instance(spec, pool_state, node, has_all_reports=has_all_reports)
                    for node in spec.nodes
                ],
                stopped=pool_state.stopped,
                load=loads.get(spec.name),
                rolling=progress(
                    spec,
                    pool_state,
                    at_ms,
                    unreachable,
                    unready=self._unready(spec, pool_state) if has_all_reports else (),
                ),
                left=len(pool_state.roll.left) if pool_state.roll is not None else 0,
                halted=pool_state.roll is not None and not pool_state.is_rolling,
                planned_by=planner or "",
                maintenance=pool_state.maintenance,
            )
            for spec in self._context.config.pools
        ]

    def _unready(self, spec: PoolSpec, pool_state: PoolState) -> list[NodeId]:
        served = (
            self._balancers.as_served(self._registry.worker(node))
            for node in pool_state.runs
            if node in spec.nodes
        )
        return [
            worker.node
            for worker in served
            if not worker.heard or worker.instances.get(spec.name) is not InstanceState.UP
        ]

    def _instance(
        self, spec: PoolSpec, pool_state: PoolState, node: NodeId, *, has_all_reports: bool
    ) -> InstanceView:
        worker, report = self._registry.worker(node), self._registry.report(node)
        is_current = report is not None and report.number >= self._replicator.state.number
        # A worker with an outdated assignment may have started an instance since its report.
        known = worker.instances if is_current or not pool_state.is_down else {}
        state = known.get(spec.name, InstanceState.UNKNOWN).value
        why, output = report.describe_failure(spec.name) if report is not None else ("", "")
        return InstanceView(
            node=node,
            belongs=node in pool_state.wanted,
            state=LOST if has_all_reports and not worker.heard else state,
            stopped=node in pool_state.not_on,
            why=why,
            output=output,
            cpu=worker.cpu if worker.heard else None,
            memory_free_mib=worker.memory_free_mib if worker.heard else None,
            member=self._balancers.backend_name(spec.name, node),
            drain=self._balancers.drain_stage(spec.name, node),
            in_maintenance=worker.resting,
        )
