"""What `kage out-of-service --all` has stopped, and what `kage in-service --all` may start for that.

Keeps: what an operator stopped by another word stays stopped. A hierarchy that has been started since has
another term, so an older note says nothing of it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from agent.core.ids import HierarchyId
from agent.core.phrases import say
from agent.pools.start_order import Together, in_order
from agent.runtime.context import ServiceContext
from agent.runtime.result import Result
from agent.services.pools.replication import StateReplicator

HIERARCHY_OUT = "hierarchy-out"


class Everything:
    """Of one node that votes."""

    def __init__(self, context: ServiceContext, agreement: StateReplicator) -> None:
        self._context, self._agreement = context, agreement

    async def note(self, name: HierarchyId, term: int) -> Result:
        """A hierarchy is about to be stopped with everything else."""
        known = {each.name for each in self._context.config.cluster.hierarchies}
        book = self._agreement.book
        out = {each: then for each, then in book.out.items() if each in known} | {name: term}
        result = await self._agreement.propose(book.pools, out=out)
        return Result.done(say("stops-with-all", name=name)) if result.accepted else result

    async def show(self, balancers: Collection[str]) -> list[Together]:
        """Every hierarchy and pool; `balancers`: kits that answer clients while all else is stopped."""
        await self._agreement.learn()
        config = self._context.config
        pools = {str(each.name): each.after for each in config.pools}
        hierarchies = {str(each.name): config.after.get(each.name, ()) for each in config.cluster.hierarchies}
        return in_order(
            {**hierarchies, **pools},
            pools=pools,
            balancers=[
                each.name
                for each in config.cluster.hierarchies
                if any(config.resources[resource.tag].kit in balancers for resource in each.resources)
            ],
            stopped_with_all=set(self._stopped()),
        )

    def _stopped(self) -> Iterator[str]:
        book = self._agreement.book
        for name, page in book.pools.items():
            if page.stopped and page.resumes_on is not None:
                yield name
        for name, term in book.out.items():
            register = self._context.cluster.register(name)
            if register is not None and register.held and register.term == term:
                yield name
