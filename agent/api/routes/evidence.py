"""Collects the evidence for the health state from the load balancers, the pool coordinator and the peers.

Invariants:
- The collection ends within `TIMEOUT_S`. A source that has not responded by then is left out, and does not
  hide the others.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from agent.api.analysis.health import Evidence, active_balancers, compute_health
from agent.api.analysis.verdict import with_verdicts
from agent.api.reports import HealthReport, StatusReport, TaskView
from agent.api.reports.balancers import PoolReport
from agent.api.routes.backend import Backend
from agent.api.routes.balancers import query_pools
from agent.pools.reports import PoolShown

T = TypeVar("T")

TIMEOUT_S = 3.0
MAX_AGE_S = 330.0  # Cached evidence is discarded after this time, which exceeds the usual scrape intervals.


class EvidenceCache:
    """The most recently collected evidence, for callers that must not wait for other nodes.

    A collection ends within `TIMEOUT_S`, so it needs no cancellation when the server stops.
    """

    def __init__(self, backend: Backend) -> None:
        self._backend, self._latest, self._collected_at = backend, Evidence(), 0.0
        self._collection: asyncio.Task[None] | None = None

    def read_and_refresh(self, status: StatusReport) -> Evidence:
        """Return the cached evidence at once, and collect it in the background for the next call."""
        if self._collection is None or self._collection.done():
            self._collection = asyncio.create_task(self._collect(status))
        return self._latest if time.monotonic() - self._collected_at <= MAX_AGE_S else Evidence()

    async def _collect(self, status: StatusReport) -> None:
        self._latest = await collect_evidence(self._backend, status)
        self._collected_at = time.monotonic()


async def current_health(backend: Backend, status: StatusReport) -> HealthReport:
    """Collect the evidence for `status`, and return the health state."""
    return compute_health(with_verdicts(status), await collect_evidence(backend, status))


async def collect_evidence(backend: Backend, status: StatusReport) -> Evidence:
    """Query the active load balancers, the pool coordinator and the approval tasks concurrently."""
    balancers = asyncio.gather(
        *(
            _or_nothing(_owner_pools(backend, replace(status, hierarchies=[hierarchy])))
            for hierarchy in {view.name: view for view, _ in active_balancers(status)}.values()
        )
    )
    reports, pools, tasks = await asyncio.gather(
        balancers, _or_nothing(_managed_pools(backend, status)), _or_nothing(_approvals(backend))
    )
    return Evidence([report for of_hierarchy in reports for report in of_hierarchy], pools, tasks)


async def _owner_pools(backend: Backend, status: StatusReport) -> list[PoolReport]:
    return await query_pools(backend.core, status, status.hierarchies[0].owner)


async def _managed_pools(backend: Backend, status: StatusReport) -> list[PoolShown]:
    return await backend.services.pools.show() if status.pools else []


async def _approvals(backend: Backend) -> list[TaskView]:
    tasks, _ = await backend.services.tasks.collect()
    return [TaskView(**msgspec.structs.asdict(task)) for task in tasks]


async def _or_nothing(query: Awaitable[list[T]]) -> list[T]:
    try:
        async with asyncio.timeout(TIMEOUT_S):
            return await query
    except TimeoutError:
        return []
