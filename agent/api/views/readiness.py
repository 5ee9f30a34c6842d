"""Can the other nodes take a hierarchy over, and is all there as it is on its owner?"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from agent.api.reports import HierarchyOnNode, HierarchyView, ReadyView, ShortfallView, StandbyView
from agent.core.ids import NodeId
from agent.runtime.readiness import StandbyLook


def ready_view(hierarchy: HierarchyView, told: Mapping[NodeId, Sequence[StandbyLook] | str]) -> ReadyView:
    """`told`: what each node found on itself, or why it says nothing."""
    standbys = [
        _standby(NodeId(node), on, hierarchy.name, told[NodeId(node)])
        for node, on in hierarchy.nodes.items()
        if node != hierarchy.owner
    ]
    return ReadyView(hierarchy=hierarchy.name, owner=hierarchy.owner, standbys=standbys)


def _standby(node: NodeId, on: HierarchyOnNode, name: str, told: Sequence[StandbyLook] | str) -> StandbyView:
    shortfalls = list[ShortfallView]()
    if not on.eligible:  # what the core says against it comes first
        why = on.why_not or "it can't take it over now"
        shortfalls.append(ShortfallView(about=node, problem=why, remedy="kage status says what to do"))
    look = None if isinstance(told, str) else next((each for each in told if each.hierarchy == name), None)
    if look is None:
        unknown = told if isinstance(told, str) else "it hasn't checked yet; try again"
        ready = False if shortfalls else None
        return StandbyView(node=node, ready=ready, why_unknown=unknown, shortfalls=shortfalls)
    shortfalls += [
        ShortfallView(about=each.about, problem=each.problem, remedy=each.remedy) for each in look.shortfalls
    ]
    return StandbyView(
        node=node,
        ready=False if shortfalls else True if look.compared_with else None,
        why_unknown=look.why_not,
        compared_with=look.compared_with or None,
        looked_time=look.time,
        shortfalls=shortfalls,
    )
