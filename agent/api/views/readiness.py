"""Builds the report on whether each standby can take over a hierarchy and is set up like its owner."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from agent.api.reports import HierarchyOnNode, HierarchyView, ReadyView, ShortfallView, StandbyView
from agent.core.ids import NodeId
from agent.runtime.readiness import StandbyLook


def ready_view(hierarchy: HierarchyView, told: Mapping[NodeId, Sequence[StandbyLook] | str]) -> ReadyView:
    """Return the takeover readiness of each standby of a hierarchy.

    `results` maps each node to the results of its own readiness check, or to the reason why they are
    unavailable.
    """
    standbys = [
        _standby(NodeId(node), node_status, hierarchy.name, told[NodeId(node)])
        for node, node_status in hierarchy.nodes.items()
        if node != hierarchy.owner
    ]
    return ReadyView(hierarchy=hierarchy.name, owner=hierarchy.owner, standbys=standbys)


def _standby(node: NodeId, on: HierarchyOnNode, name: str, told: Sequence[StandbyLook] | str) -> StandbyView:
    shortfalls = list[ShortfallView]()
    if not on.eligible:  # The core's reason for ineligibility is listed first.
        problem = on.why_not or "the node is currently not eligible to take over the hierarchy"
        shortfalls.append(
            ShortfallView(about=node, problem=problem, remedy="run `kage status` to see the next step")
        )
    check = (
        None if isinstance(told, str) else next((result for result in told if result.hierarchy == name), None)
    )
    if check is None:
        unknown = (
            told if isinstance(told, str) else f"{node} has not checked its readiness yet; try again later"
        )
        ready = False if shortfalls else None
        return StandbyView(node=node, ready=ready, why_unknown=unknown, shortfalls=shortfalls)
    shortfalls += [
        ShortfallView(about=shortfall.about, problem=shortfall.problem, remedy=shortfall.remedy)
        for shortfall in check.shortfalls
    ]
    return StandbyView(
        node=node,
        ready=False if shortfalls else True if check.compared_with else None,
        why_unknown=check.why_not,
        compared_with=check.compared_with or None,
        looked_time=check.time,
        shortfalls=shortfalls,
    )
