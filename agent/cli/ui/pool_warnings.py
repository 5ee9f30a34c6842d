"""Fetches the pools, load balancers and pending approvals from which `kage status` derives its warnings."""

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.reports import StatusReport
from agent.api.reports.evidence import Evidence
from agent.api.reports.pools import PoolShown

NO_COORDINATOR = (
    "no node is coordinating the pool: too few nodes are reachable, or their pool configurations differ"
)


def fetch_evidence(client: AgentClient, report: StatusReport) -> Evidence:
    """Fetch the evidence for the health state, leaving out what the agent cannot provide."""
    try:
        return client.evidence()
    except ApiError:
        return Evidence(unreported=[node.name for node in report.nodes if node.standing == "alive"])


def fetch_managed_pools(client: AgentClient) -> list[PoolShown]:
    """Fetch the managed pools, or return [] if no pool coordinator responds."""
    try:
        return client.run_pools()
    except ApiError:
        return []
