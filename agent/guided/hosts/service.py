"""Passes the host requests of this node's API to the node that is to execute them.

Invariants:
- A node executes one request at a time, in a worker thread. `Survey` and `ListRuns` do not count.
- No request changes a unit that the node's active configuration manages, or reverts a directory that it does.
"""

import asyncio
from collections.abc import Sequence
from typing import cast

from agent.api.requests.hosts import (
    TIMEOUT_S,
    HostReport,
    HostRequest,
    ListRuns,
    Prepare,
    Retire,
    Revert,
    Survey,
)
from agent.comm.rpc import Method, PeerUnavailableError, json_of
from agent.core.ids import NodeId
from agent.runtime.context import ServiceContext
from agent.system.blocking import BlockingRunner

SURVEY_TIMEOUT_S = 10.0
HOST = Method("host", json_of(cast("type[HostRequest]", HostRequest)), json_of(HostReport), TIMEOUT_S)


class HostService:
    """Both ends of the host request."""

    def __init__(self, context: ServiceContext) -> None:
        self._context, self._lock = context, asyncio.Lock()
        self._runner = BlockingRunner("the host", timeout_s=TIMEOUT_S, max_pending=1)
        self._survey_runner = BlockingRunner("the host", timeout_s=SURVEY_TIMEOUT_S, max_pending=4)
        context.rpc.register(HOST, self._handle)

    async def submit(self, node: NodeId, request: HostRequest) -> HostReport:
        """Have `node` execute a request."""
        if node == self._context.me:
            return await self._handle(request)
        if node not in self._context.peers:
            return HostReport(error=f"{node} is not a voting node", hint="`kage node list` lists the nodes")
        try:
            return await self._context.rpc.call(node, HOST, request)
        except PeerUnavailableError as error:
            return HostReport(error=str(error))

    async def submit_all(self, nodes: Sequence[str], request: HostRequest) -> dict[str, HostReport]:
        """Have several nodes execute a request that takes little time, and return their reports."""

        async def submit_one(node: str) -> tuple[str, HostReport]:
            try:
                async with asyncio.timeout(SURVEY_TIMEOUT_S):
                    return node, await self.submit(NodeId(node), request)
            except TimeoutError:
                return node, HostReport(error=f"{node} did not respond within {SURVEY_TIMEOUT_S:g} s")

        return dict(await asyncio.gather(*map(submit_one, nodes)))

    async def _handle(self, request: HostRequest) -> HostReport:
        try:
            if isinstance(request, Survey | ListRuns):
                return await self._survey_runner.run(lambda: self._execute(request))
            async with self._lock:
                if conflict := self._find_conflict(request):
                    return HostReport(error=conflict)
                return await self._runner.run(lambda: self._execute(request))
        except OSError as error:
            return HostReport(error=str(error.strerror or error))

    def _execute(self, request: HostRequest) -> HostReport:
        # Most agents never get a request, so they need not load the kits that the actions use.
        from agent.guided.hosts.actions import execute  # noqa: PLC0415

        return execute(request, self._context.state_dir)

    def _find_conflict(self, request: HostRequest) -> str:
        if not isinstance(request, Prepare | Revert | Retire):
            return ""
        names = {f"unit {unit}" for unit in request.units}
        names |= {f"mount point {path}" for path in request.directories if isinstance(request, Revert)}
        conflicts = (
            f"the {managed.name} belongs to the resource {resource.tag}"
            for hierarchy in self._context.config.cluster.hierarchies
            for resource in hierarchy.resources
            for managed in resource.touches
            if managed.name in names
        )
        return next(conflicts, "")
