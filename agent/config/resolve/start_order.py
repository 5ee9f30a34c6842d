"""Validation of the `after` key, which orders hierarchies when all of them are started or stopped."""

from __future__ import annotations

import graphlib
from collections.abc import Iterable, Sequence

from agent.config.resolve.hierarchies import HierarchyDraft
from agent.config.toml.positions import KeyPath
from agent.config.toml.values import Problems, did_you_mean, show
from agent.core.ids import HierarchyId


def check_names(after: Iterable[str], names: Sequence[str], where: KeyPath, problems: Problems) -> None:
    """Report each entry of an `after` list that is not one of the hierarchy names in `names`."""
    for position, name in enumerate(after):
        if name not in names:
            hint = did_you_mean(name, names) or f"; defined hierarchies: {', '.join(names) or 'none'}"
            problems.add((*where, position), f"unknown hierarchy {show(name)}{hint}")


def check_order(drafts: Sequence[HierarchyDraft], problems: Problems) -> None:
    """Report unknown names in the `after` lists of the hierarchies, and the first cycle among them."""
    names = [draft.name for draft in drafts]
    predecessors = {draft.name: draft.settings.after for draft in drafts if draft.settings is not None}
    for name, after in predecessors.items():
        check_names(after, names, ("hierarchy", name, "after"), problems)
    try:
        graphlib.TopologicalSorter(predecessors).prepare()
    except graphlib.CycleError as error:
        cycle = [str(name) for name in reversed(error.args[1])]
        text = (
            f"the start order forms a cycle: {' waits for '.join(cycle)}. Remove one of these `after` "
            "entries."
        )
        problems.add(("hierarchy", cycle[0], "after"), text)


def order_of(drafts: Iterable[HierarchyDraft]) -> dict[HierarchyId, tuple[HierarchyId, ...]]:
    """Return the hierarchies that must start first, for each hierarchy that sets `after`."""
    return {
        HierarchyId(draft.name): tuple(map(HierarchyId, draft.settings.after))
        for draft in drafts
        if draft.settings and draft.settings.after
    }
