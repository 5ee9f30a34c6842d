"""Chooses the standby to which a hierarchy is switched over if the operator names none."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from agent.api.analysis.lookup import find_hierarchy, require_hierarchy
from agent.api.client import AgentClient
from agent.api.reports import HierarchyView, StandbyView, StatusReport
from agent.system.service_view import TRIAL

RECHECK_DELAY_S = 1.1  # Longer than the time for which an agent caches the result of its readiness check.


def ranked_standbys(status: StatusReport, hierarchy: HierarchyView) -> list[str]:
    """Return the eligible standbys in the agent's order, or in that of 0.3.0 if the agent reports none."""
    if hierarchy.ranking is not None:
        return hierarchy.ranking
    avoided = [other.owner for other in status.hierarchies if other.name in hierarchy.avoid]
    eligible = [node for node, state in hierarchy.nodes.items() if state.eligible and node != hierarchy.owner]
    return sorted(eligible, key=lambda node: (avoided.count(node), hierarchy.nodes[node].priority))


def best_standby(status: StatusReport, name: str) -> str | None:
    """Return the best eligible standby of a hierarchy, or None if it has none or the name is unknown."""
    hierarchy = find_hierarchy(status, name)
    return None if hierarchy is None else next(iter(ranked_standbys(status, hierarchy)), None)


def choose_standby(client: AgentClient, status: StatusReport, name: str) -> str | None:
    """Return the standby that `kage switchover` would choose, or the best eligible one if none is ready."""
    hierarchy = find_hierarchy(status, name)
    if hierarchy is None or len(ranked_standbys(status, hierarchy)) < 2:
        return best_standby(status, name)
    return find_ready_standby(client, hierarchy.name)[0] or best_standby(client.status(), name)


def find_ready_standby(client: AgentClient, name: str) -> tuple[str | None, list[StandbyView]]:
    """Return the best standby of a hierarchy that passes the readiness check, or None, and all results.

    The check is repeated once, because a cached result may predate a switchover or a repair. If no standby
    is ready, one that has only failed its last trial is returned, because the move is its next trial.
    """
    best, standbys = _check_standbys(client, name)
    if best is not None:
        return best, standbys
    time.sleep(RECHECK_DELAY_S)
    return _check_standbys(client, name, accepts=is_ready_for_trial)


def is_ready_for_trial(standby: StandbyView) -> bool:
    """Return whether a standby is ready, or has no other problem than a failed trial."""
    topics = {shortfall.about for shortfall in standby.shortfalls}
    return bool(standby.ready or (standby.compared_with and topics == {TRIAL}))


def _check_standbys(
    client: AgentClient, name: str, *, accepts: Callable[[StandbyView], bool] = lambda _standby: False
) -> tuple[str | None, list[StandbyView]]:
    standbys = [standby for view in client.ready() if view.hierarchy == name for standby in view.standbys]
    ready = {item.node for item in standbys if item.ready} or {
        item.node for item in filter(accepts, standbys)
    }
    status = client.status()
    ranked = ranked_standbys(status, require_hierarchy(status, name))
    return next((node for node in ranked if node in ready), None), standbys


def describe_unready(hierarchy: HierarchyView, standbys: Sequence[StandbyView]) -> str:
    """Return the reason why each standby of a hierarchy is not known to be ready."""
    reasons = []
    for standby in standbys:
        problems = [
            found.problem if found.about == standby.node else f"{found.about}: {found.problem}"
            for found in standby.shortfalls
        ]
        state = hierarchy.nodes.get(standby.node)
        fallback = standby.why_unknown or (state and state.why_not) or "its readiness is unknown"
        reasons.append(f"{standby.node}: {'; '.join(problems) or fallback}")
    return ". ".join(reasons) or "the hierarchy is configured on only one node"
