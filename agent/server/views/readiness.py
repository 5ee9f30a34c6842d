"""Builds the report on whether each standby can take over a hierarchy and is set up like its owner."""

from collections.abc import Mapping, Sequence
from typing import Any

from agent.api.reports import HierarchyOnNode, HierarchyView, ReadyView, ShortfallView, StandbyView
from agent.api.reports.readiness_checks import CheckId, effect_of, identify
from agent.core.ids import NodeId
from agent.moves.stop_obstacles import Obstacle
from agent.readiness.checker import NO_ARBITER, StandbyCheck
from agent.readiness.records import Shortfall

# The causes of these problems lie outside the nodes, and may end without an operator.
_EXTERNAL_CHECKS = frozenset({CheckId.ARBITER, CheckId.REACH, CheckId.FENCING, CheckId.AWS_ACCESS})


def ready_view(
    hierarchy: HierarchyView,
    results: Mapping[NodeId, Sequence[StandbyCheck] | str],
    obstacles: Sequence[Obstacle] = (),
    *,
    follows: bool = False,
) -> ReadyView:
    """Return the takeover readiness of each standby of a hierarchy.

    `results` maps each node to the results of its own readiness check, or to the reason why they are
    unavailable. `follows` is the hierarchy's setting `follow`.
    """
    standbys = [
        _standby_view(NodeId(node), node_status, hierarchy.name, results[NodeId(node)], follows=follows)
        for node, node_status in hierarchy.nodes.items()
        if node != hierarchy.owner
    ]
    return ReadyView(
        hierarchy=hierarchy.name,
        owner=hierarchy.owner,
        standbys=standbys,
        obstacles=[_obstacle_view(obstacle) for obstacle in obstacles if obstacle.certain],
        possible_obstacles=[_obstacle_view(obstacle) for obstacle in obstacles if not obstacle.certain],
    )


def _obstacle_view(obstacle: Obstacle) -> ShortfallView:
    check = CheckId.STOP_OBSTACLE if obstacle.certain else CheckId.NOTE
    return ShortfallView(
        about=obstacle.about,
        problem=obstacle.problem,
        remedy=obstacle.remedy,
        check=check.value,
        needs_operator=obstacle.certain,
    )


def note_view(text: str, check: CheckId = CheckId.NOTE) -> ShortfallView:
    """Return a note that has no subject and no separate remedy."""
    return ShortfallView(about="", problem=text, remedy="", check=check.value)


def _needs_operator(found: Shortfall, *, follows: bool) -> bool:
    """Return whether a standby's problem lasts until an operator acts."""
    check = identify(found)
    phrase: Mapping[str, Any] = found.phrase or {}
    if check is CheckId.NOT_FOLLOWED:
        return phrase.get("why", {}).get("id") not in {"follow-unchecked", "follow-error"}
    if follows and check in {CheckId.CHANGED_ON_OWNER, CheckId.FILE_DIFFERS}:
        # The owner's change may be on its way. Otherwise, `follow` reports an obstacle of its own.
        return bool(phrase.get("cause", {}).get("id") != "changed-on-owner")
    return not (effect_of(found).is_passing or check in _EXTERNAL_CHECKS)


def _shortfall_view(found: Shortfall, *, needs_operator: bool = False) -> ShortfallView:
    return ShortfallView(
        about=found.about,
        problem=found.problem,
        remedy=found.remedy,
        code=found.code,
        check=found.check,
        output=found.output or "",
        needs_operator=needs_operator,
    )


def _standby_view(
    node: NodeId,
    node_status: HierarchyOnNode,
    name: str,
    results: Sequence[StandbyCheck] | str,
    *,
    follows: bool,
) -> StandbyView:
    shortfalls = list[ShortfallView]()
    # The core's reason for ineligibility is listed first.
    if not (node_status.eligible or node_status.awaits_check):
        problem = node_status.why_not or "the node is currently not eligible to take over the hierarchy"
        shortfalls.append(
            ShortfallView(
                about=node,
                problem=problem,
                remedy="run `kage status` to see how to make the node eligible to take over",
                check=CheckId.INELIGIBLE.value,
                needs_operator=node_status.failed is not None and node_status.failed_until_time is None,
            )
        )
    check = (
        None
        if isinstance(results, str)
        else next((result for result in results if result.hierarchy == name), None)
    )
    # The text also identifies the problem of a node that sends no IDs.
    lacks_arbiter = check is not None and any(
        found.problem == NO_ARBITER.problem for found in check.shortfalls
    )
    if node_status.lacks_quorum and not lacks_arbiter:
        shortfalls.append(
            ShortfallView(
                about="quorum",
                problem=f"this standby would have no quorum if the owner failed: {node_status.lacks_quorum}",
                remedy="bring the missing voters back, or repair them; `kage status` shows the state of each",
                check=CheckId.QUORUM.value,
            )
        )
    if check is None:
        unknown = (
            results
            if isinstance(results, str)
            else f"{node} has not checked its readiness yet; try again later"
        )
        ready = False if shortfalls else None
        return StandbyView(
            node=node, ready=ready, why_unknown=unknown, shortfalls=shortfalls, service=node_status.service
        )
    shortfalls += (
        _shortfall_view(found, needs_operator=_needs_operator(found, follows=follows))
        for found in check.shortfalls
    )
    notes = list(map(_shortfall_view, check.noted))
    notes += [note_view(text, CheckId.UNPROVED) for text in check.unproved]
    return StandbyView(
        node=node,
        ready=False if shortfalls else True if check.is_conclusive else None,
        why_unknown=check.why_not,
        output=check.output,
        compared_with=check.compared_with or None,
        looked_time=check.time,
        unproved=check.unproved,
        remarks=check.notes,
        notes=notes,
        service=check.service,
        shortfalls=shortfalls,
    )
