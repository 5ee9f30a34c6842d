"""Tracks the hierarchies and pools that `kage stop --all` stopped, for `kage start --all`.

Invariants:
- A hierarchy or pool that an operator stopped with any other command stays stopped.
- A record is valid only for the term in which it was made. Starting the hierarchy changes the term and so
  invalidates the record.
"""

from collections.abc import Collection, Iterator

from agent.core.ids import HierarchyId
from agent.core.text.phrases import message
from agent.plan.pools.start_order import Together, ordering_constraints
from agent.pools.replication import StateReplicator
from agent.runtime.context import ServiceContext
from agent.runtime.result import Result

HIERARCHY_OUT = "hierarchy-out"


class StopAllTracker:
    """Records which hierarchies `kage stop --all` stops, and computes the start and stop order."""

    def __init__(self, context: ServiceContext, replicator: StateReplicator) -> None:
        self._context, self._replicator = context, replicator

    async def record_stop(self, name: HierarchyId, term: int) -> Result:
        """Record in the replicated state that `kage stop --all` is about to stop a hierarchy."""
        known = {spec.name for spec in self._context.config.cluster.hierarchies}
        state = self._replicator.state
        out = {other: other_term for other, other_term in state.out.items() if other in known} | {name: term}
        result = await self._replicator.propose(state.pools, out=out)
        return Result.done(message("stops-with-all", name=name)) if result.accepted else result

    async def start_order(self, balancers: Collection[str]) -> list[Together]:
        """Return every hierarchy and pool with its start and stop dependencies.

        `balancers` names the load balancer kits. Their hierarchies stop last, so that clients still get a
        response.
        """
        await self._replicator.synchronize()
        config = self._context.config
        pools = {str(spec.name): spec.after for spec in config.pools}
        hierarchies = {str(spec.name): config.after.get(spec.name, ()) for spec in config.cluster.hierarchies}
        return ordering_constraints(
            {**hierarchies, **pools},
            pools=pools,
            balancers=[
                spec.name
                for spec in config.cluster.hierarchies
                if any(config.resources[resource.tag].kit in balancers for resource in spec.resources)
            ],
            stopped_with_all=set(self._stopped()),
        )

    def _stopped(self) -> Iterator[str]:
        """Yield the pools and hierarchies that are still stopped by `kage stop --all`."""
        state = self._replicator.state
        for name, pool_state in state.pools.items():
            if pool_state.stopped and pool_state.resumes_on is not None:
                yield name
        for name, term in state.out.items():
            register = self._context.cluster.register(name)
            if register is not None and register.held and register.term == term:
                yield name
