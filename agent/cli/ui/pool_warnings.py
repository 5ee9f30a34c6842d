"""Builds the warnings that `kage status` shows about pools, workers, load balancers and pending approvals."""

from __future__ import annotations

from collections.abc import Iterator

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.reports import StatusReport, TaskView, WholeStatus
from agent.api.reports.balancers import BALANCERS
from agent.cli.ui.screen import Cell, Row
from agent.pools.reports import PoolShown

NO_COORDINATOR = (
    "no node is coordinating the pool: too few nodes are reachable, or their pool configurations differ"
)


def fetch_full_status(client: AgentClient, report: StatusReport) -> WholeStatus:
    """Extend a status report with the managed pools and pending approvals, as far as they can be fetched."""
    return WholeStatus(
        **{name: getattr(report, name) for name in report.__struct_fields__},
        instances=fetch_managed_pools(client) if report.pools else [],
        tasks=_fetch_approvals(client),
    )


def fetch_managed_pools(client: AgentClient) -> list[PoolShown]:
    """Fetch the managed pools, or return [] if the agent is too old or no pool coordinator responds."""
    try:
        return client.run_pools()
    except ApiError:
        return []


def _fetch_approvals(client: AgentClient) -> list[TaskView]:
    try:
        return client.tasks().tasks
    except ApiError:
        return []


def pool_and_approval_warnings(report: WholeStatus) -> Iterator[Row]:
    """Yield a warning line for each pool problem, unreachable worker and pending approval."""
    for pool in report.instances:
        yield from _pool_warnings(pool)
    lost = {
        instance.node: None
        for pool in report.instances
        for instance in pool.instances
        if instance.state == "lost"
    }
    for node in lost:
        yield Row((Cell(f"Worker {node} is unreachable.", "yellow"),))
    for task in report.tasks:
        if task.confirms is None:  # A failover confirmation is already shown in its hierarchy's summary.
            hint = f"Run: kage accept {task.number}, or kage deny {task.number}"
            yield Row((Cell(f"{task.question} {hint}", "yellow"),))


def balancer_warnings(client: AgentClient, report: StatusReport) -> Iterator[Row]:
    """Yield a warning line for each in-service load balancer pool that has backends down or none up."""
    active_kits = (
        resource.kit
        for hierarchy in report.hierarchies
        if hierarchy.owner
        for resource in hierarchy.resources
    )
    try:
        pools = client.pools() if any(kit in BALANCERS for kit in active_kits) else []
    except ApiError:
        return
    for view in (pool.nodes[pool.owner] for pool in pools if pool.owner in pool.nodes):
        down = [backend.name for backend in view.members if backend.state == "down"]
        if view.members and all(backend.state != "up" for backend in view.members):
            text = f"{view.pool} is down: 0 of {len(view.members)} backends are healthy. See `kage pools`."
            yield Row((Cell(text, "bold red"),))
        elif down:
            names = f"backend {down[0]} is" if len(down) == 1 else f"backends {', '.join(down)} are"
            yield Row((Cell(f"{view.pool}: {names} down. See `kage pools`.", "yellow"),))


def _pool_warnings(pool: PoolShown) -> Iterator[Row]:
    up = sum(instance.state == "up" for instance in pool.instances)
    if up < pool.least and not pool.stopped:
        text = f"{pool.name} is below its minimum size: {up} of {pool.least} required instances are up."
        yield Row((Cell(text, "yellow" if up else "bold red"),))
    if pool.halted:
        yield Row((Cell(f"{pool.name}: the rolling change {pool.rolling}", "yellow"),))
    if not pool.planned_by:
        yield Row((Cell(f"{pool.name}: {NO_COORDINATOR}", "yellow"),))
