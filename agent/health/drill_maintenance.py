"""Finds the maintenance that forbids a drill. The agent enforces the rule, and `kage drill` checks
it early.
"""

from agent.api.lookup import find_hierarchy
from agent.api.reports import PlanWanted, StatusReport


def maintenance_conflict(status: StatusReport, request: PlanWanted) -> str:
    """Return the maintenance that forbids a drill, as a reason for refusing it, or "" if there is none.

    A drill on a hierarchy or a resource concerns that hierarchy and its nodes. A drill on a node or a comm
    path concerns the whole cluster, because every hierarchy depends on the votes.
    """
    hierarchies, nodes = status.hierarchies, status.nodes
    if request.event in {"in-service", "resource-failed"} and (named := find_hierarchy(status, request.name)):
        hierarchies, nodes = [named], [node for node in nodes if node.name in named.nodes]
    names = [hierarchy.name for hierarchy in hierarchies if hierarchy.maintenance is not None]
    names += [node.name for node in nodes if node.maintenance is not None]
    if not names:
        return ""
    return f"{names[0]} is in maintenance. Wait until it ends, or run: kage maintenance off {names[0]}"
