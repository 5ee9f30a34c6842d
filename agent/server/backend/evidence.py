"""Collects the evidence for the health state from the load balancers, the pool coordinator and the peers.

Invariants:
- The collection ends within `TIMEOUT_S`. A source that has not responded by then is left out, and does not
  hide the others.
- Nothing is collected without a reader.
"""

import asyncio
import math
from collections.abc import Awaitable
from typing import Protocol

import msgspec
from msgspec.structs import replace

from agent.api.reports import HealthReport, StatusReport, TaskView
from agent.api.reports.balancers import PoolReport
from agent.api.reports.evidence import Evidence
from agent.api.reports.pools import PoolShown
from agent.health.health import active_balancers, compute_health
from agent.health.verdict import with_verdicts
from agent.server.backend.core_commands import CoreCommands
from agent.server.backend.kit_queries import source_mirrors
from agent.server.routes.balancers import query_pools
from agent.server.views.output import reveal_evidence
from agent.server.views.services import Services

TIMEOUT_S = 3.0
MAX_AGE_S = 330.0  # Cached evidence is discarded after this time, which exceeds the usual scrape intervals.


class Sources(Protocol):
    """The parts of the API's backend from which the evidence is collected."""

    @property
    def core(self) -> CoreCommands:
        """Return the interface for queries to the kits."""

    @property
    def services(self) -> Services:
        """Return the agent's services."""

    @property
    def evidence(self) -> EvidenceCache:
        """Return the cache that all readers share."""


class EvidenceCache:
    """The most recently collected evidence, which serves every reader of the health state.

    A collection ends within `TIMEOUT_S`, so it needs no cancellation when the server stops.
    """

    def __init__(self, backend: Sources) -> None:
        self._backend = backend
        self._latest, self._latest_at = Evidence(), -math.inf
        self._collection: asyncio.Task[Evidence] | None = None
        self._started_at, self._layout = -math.inf, object()

    async def get(
        self, status: StatusReport, *, max_age_s: float = 0.0, wait_s: float | None = None
    ) -> Evidence:
        """Return evidence that is younger than `max_age_s`, and that was collected since the last move.

        If the collection takes longer than `wait_s`, let it continue, and return the previous evidence.
        """
        now = asyncio.get_running_loop().time()
        peers = [node.name for node in status.nodes if node.standing == "alive"]
        layout = (
            peers,
            [view.owner for view in status.hierarchies],
            [found.tag for _, found in active_balancers(status)],
        )
        if self._collection is None or now - self._started_at >= max_age_s or layout != self._layout:
            self._started_at, self._layout = now, layout
            self._collection = asyncio.create_task(self._collect(status, now))
        collection = self._collection
        if not collection.done():  # Unlike `await`, `wait` does not pass a reader's cancellation on.
            await asyncio.wait(
                [collection], timeout=None if wait_s is None else self._started_at + wait_s - now
            )
        if collection.done():
            return collection.result()
        return self._latest if now - self._latest_at <= MAX_AGE_S else Evidence(unreported=peers)

    async def _collect(self, status: StatusReport, started_at: float) -> Evidence:
        evidence = await collect_evidence(self._backend, status)
        if started_at >= self._latest_at:
            self._latest, self._latest_at = evidence, started_at
        return evidence


async def current_health(backend: Sources, status: StatusReport, *, with_output: bool) -> HealthReport:
    """Collect the evidence for `status`, and return the health state."""
    evidence = await backend.evidence.get(status)
    return compute_health(with_verdicts(status), reveal_evidence(evidence) if with_output else evidence)


async def collect_evidence(backend: Sources, status: StatusReport) -> Evidence:
    """Query the active load balancers and mirrors, the pool coordinator and the peers concurrently."""
    balancers = asyncio.gather(
        *(
            _or_nothing(_owner_pools(backend, replace(status, hierarchies=[hierarchy])))
            for hierarchy in {view.name: view for view, _ in active_balancers(status)}.values()
        )
    )
    reports, pools, tasks, mirrors, (conditions, unreported) = await asyncio.gather(
        balancers,
        _or_nothing(_managed_pools(backend, status)),
        _or_nothing(_approvals(backend)),
        source_mirrors(backend.core, status, TIMEOUT_S),
        backend.services.conditions.collect(),
    )
    return Evidence(
        [report for of_hierarchy in reports for report in of_hierarchy],
        pools,
        tasks,
        mirrors,
        conditions=conditions,
        unreported=unreported,
    )


async def _owner_pools(backend: Sources, status: StatusReport) -> list[PoolReport]:
    return await query_pools(backend.core, status, status.hierarchies[0].owner)


async def _managed_pools(backend: Sources, status: StatusReport) -> list[PoolShown]:
    return await backend.services.pools.show() if status.pools else []


async def _approvals(backend: Sources) -> list[TaskView]:
    tasks, _ = await backend.services.tasks.collect()
    return [TaskView(**msgspec.structs.asdict(task)) for task in tasks]


async def _or_nothing[T](query: Awaitable[list[T]]) -> list[T]:
    try:
        async with asyncio.timeout(TIMEOUT_S):
            return await query
    except TimeoutError:
        return []
