"""Fetches the pools, load balancers and pending approvals from which `kage status` derives its warnings."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from agent.api.analysis.health import Evidence, active_balancers
from agent.api.client import AgentClient
from agent.api.errors import ApiError, NotOffered
from agent.api.reports import StatusReport
from agent.pools.reports import PoolShown

T = TypeVar("T")

NO_COORDINATOR = (
    "no node is coordinating the pool: too few nodes are reachable, or their pool configurations differ"
)


def fetch_evidence(client: AgentClient, report: StatusReport) -> Evidence:
    """Fetch the evidence for the health state, leaving out what the agent cannot provide."""
    try:
        return client.evidence()
    except NotOffered:
        return _fetch_from_older_agent(client, report)
    except ApiError:
        return Evidence(unreported=[node.name for node in report.nodes if node.standing == "alive"])


def _fetch_from_older_agent(client: AgentClient, report: StatusReport) -> Evidence:
    return Evidence(
        balancers=_or_nothing(client.pools) if any(active_balancers(report)) else [],
        pools=fetch_managed_pools(client) if report.pools else [],
        tasks=_or_nothing(lambda: client.tasks().tasks),
    )


def fetch_managed_pools(client: AgentClient) -> list[PoolShown]:
    """Fetch the managed pools, or return [] if the agent is too old or no pool coordinator responds."""
    return _or_nothing(client.run_pools)


def _or_nothing(fetch: Callable[[], list[T]]) -> list[T]:
    try:
        return fetch()
    except ApiError:
        return []
