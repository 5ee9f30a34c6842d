"""The goal of the commands that empty a node: each of its hierarchies is in service on another node."""

from __future__ import annotations

from agent.api.reports import HierarchyView
from agent.cli.common.goals import Goal
from agent.cli.common.moves import MoveWatcher, moved_to
from agent.cli.common.polling import Observation


def moved_off(moves: MoveWatcher, origin: str, before: HierarchyView) -> Goal:
    """Return the goal that a hierarchy, whose state was `before`, runs on another node than `origin`.

    If its targets fail, the wait continues while `origin` takes the hierarchy back.
    """
    departure = moves.departure(before.name, origin)

    def evaluate(hierarchy: HierarchyView) -> Observation:
        failed = [node for node, state in hierarchy.nodes.items() if node != origin and state.failed]
        if failed and before.owner == origin == hierarchy.owner and hierarchy.term > before.term:
            return moved_to(failed[0], before)(hierarchy)
        return departure(hierarchy)

    return evaluate
