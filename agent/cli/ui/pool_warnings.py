"""What `kage status` says of pools, workers and open questions: nothing where all is well."""

from __future__ import annotations

from collections.abc import Iterator

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.reports import StatusReport, TaskView, WholeStatus
from agent.api.reports.balancers import BALANCERS
from agent.cli.ui.screen import Cell, Row
from agent.pools.reports import PoolShown

NOBODY_PLANS = "no node plans: too few nodes are heard, or they have different pools in their files"


def whole(client: AgentClient, report: StatusReport) -> WholeStatus:
    """With what other nodes know; as far as they can be asked."""
    return WholeStatus(
        **{name: getattr(report, name) for name in report.__struct_fields__},
        instances=run_pools(client) if report.pools else [],
        tasks=_tasks(client),
    )


def run_pools(client: AgentClient) -> list[PoolShown]:
    """Nothing from an older agent, or while nobody who plans answers."""
    try:
        return client.run_pools()
    except ApiError:
        return []


def _tasks(client: AgentClient) -> list[TaskView]:
    try:
        return client.tasks().tasks
    except ApiError:
        return []


def troubles(report: WholeStatus) -> Iterator[Row]:
    """A line for each."""
    for pool in report.instances:
        yield from _of_pool(pool)
    lost = {each.node: None for pool in report.instances for each in pool.instances if each.state == "lost"}
    for node in lost:
        yield Row((Cell(f"{node}, a worker, isn't heard", "yellow"),))
    for task in report.tasks:
        if task.confirms is None:  # the hierarchy's own line asks that
            how = f"kage accept {task.number}, or kage deny {task.number}"
            yield Row((Cell(f"{task.question} {how}", "yellow"),))


def of_balancers(client: AgentClient, report: StatusReport) -> Iterator[Row]:
    """A line for each pool in service that has members down, or none for new clients."""
    served = (resource.kit for each in report.hierarchies if each.owner for resource in each.resources)
    try:
        found = client.pools() if any(kit in BALANCERS for kit in served) else []
    except ApiError:
        return
    for seen in (pool.nodes[pool.owner] for pool in found if pool.owner in pool.nodes):
        down = [each.name for each in seen.members if each.state == "down"]
        if seen.members and all(each.state != "up" for each in seen.members):
            yield Row((Cell(f"{seen.pool}: no member takes new clients (kage pools)", "bold red"),))
        elif down:
            text = f"{seen.pool}: {', '.join(down)} {'is' if len(down) == 1 else 'are'} down (kage pools)"
            yield Row((Cell(text, "yellow"),))


def _of_pool(pool: PoolShown) -> Iterator[Row]:
    up = sum(each.state == "up" for each in pool.instances)
    if up < pool.least and not pool.stopped:
        text = f"{pool.name}: {up} of at least {pool.least} instances {'is' if up == 1 else 'are'} up"
        yield Row((Cell(text, "yellow" if up else "bold red"),))
    if pool.halted:
        yield Row((Cell(f"{pool.name}: the rolling change {pool.rolling}", "yellow"),))
    if not pool.planned_by:
        yield Row((Cell(f"{pool.name}: {NOBODY_PLANS}", "yellow"),))
