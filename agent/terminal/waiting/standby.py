"""Applies the agent's rule for the choice of a standby, for plans and drills."""

from agent.api.client import AgentClient
from agent.api.lookup import find_hierarchy
from agent.api.reports import StandbyView, StatusReport
from agent.health.standby import ranked_standbys, select_standby, standbys_of


def best_standby(status: StatusReport, name: str) -> str | None:
    """Return the best eligible standby of a hierarchy, or None if it has none or the name is unknown."""
    hierarchy = find_hierarchy(status, name)
    return None if hierarchy is None else next(iter(ranked_standbys(hierarchy)), None)


def choose_standby(client: AgentClient, status: StatusReport, name: str) -> str | None:
    """Return the standby that `kage switchover` would choose, or the best eligible one if none is ready."""
    hierarchy = find_hierarchy(status, name)
    if hierarchy is None or len(ranked_standbys(hierarchy)) < 2:
        return best_standby(status, name)
    return find_ready_standby(client, hierarchy.name)[0] or best_standby(client.status(), name)


def find_ready_standby(client: AgentClient, name: str) -> tuple[str | None, list[StandbyView]]:
    """Return the best standby of a hierarchy that passes the readiness check, or None, and all results."""
    standbys = standbys_of(client.ready(), name)
    if best := select_standby(client.status(), name, standbys, is_recheck=False):
        return best, standbys
    standbys = standbys_of(client.ready(), name)
    return select_standby(client.status(), name, standbys, is_recheck=True), standbys
