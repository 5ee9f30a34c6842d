"""Tests, on a standby, whether files that an operator wants to copy from the owner would work there."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from agent.api.requests.files import FileContent
from agent.api.requests.follow import Query
from agent.core.ids import HierarchyId, NodeId
from agent.readiness.comparison.scope import Scope
from agent.readiness.follow import bindings
from agent.readiness.follow.methods import GET_RELIANCE
from agent.readiness.follow.obstacles import Obstacle, find_binding, find_lack
from agent.runtime.context import ServiceContext
from agent.system.blocking import DiskRunner

DISK_TIMEOUT_S = 20.0


class CopyObstacles:
    """Applies the tests with which `follow` holds back settings that work only on the owner."""

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._disk = DiskRunner(DISK_TIMEOUT_S)

    async def find(
        self,
        owner: NodeId,
        name: HierarchyId,
        paths: Sequence[str],
        *,
        arriving: Sequence[str],
        scope: Scope,
        fetch: Callable[[str], Awaitable[FileContent]],
    ) -> Obstacle | None:
        """Return the first obstacle to copying `paths` together, or None.

        The `arriving` files count as present, and `fetch` returns the owner's version of a file.
        Raise ValueError if the owner cannot answer.
        """
        proof = await self._context.rpc.call(owner, GET_RELIANCE, Query(name, "", list(paths)))
        if proof.error:
            raise ValueError(f"{owner}: {proof.error}")
        obstacle = await self._disk.run(lambda: find_lack(proof, paths, arriving, scope))
        words = proof.own_words
        if obstacle or not (proof.addresses or (words and (words.addresses or words.names))):
            return obstacle
        managed = bindings.list_managed(self._context.config.cluster.hierarchies)
        for path in paths:
            source = await fetch(path)
            if source.error:
                raise ValueError(f"{owner}: {path}: {source.error}")
            test = partial(find_binding, {path: source}, proof, managed, scope, name=name)
            if obstacle := await self._disk.run(test):
                return obstacle
        return None
