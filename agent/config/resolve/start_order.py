"""`after`: what waits for which hierarchies when everything is started, and stops before them."""

from __future__ import annotations

import graphlib
from collections.abc import Iterable, Sequence

from agent.config.resolve.hierarchies import HierarchyDraft
from agent.config.toml.positions import Where
from agent.config.toml.values import Problems, did_you_mean, show
from agent.core.ids import HierarchyId


def check_names(after: Iterable[str], names: Sequence[str], where: Where, problems: Problems) -> None:
    """What isn't a hierarchy."""
    for position, name in enumerate(after):
        if name not in names:
            hint = did_you_mean(name, names) or f"; there is {', '.join(names) or 'none'}"
            problems.add((*where, position), f"no hierarchy is called {show(name)}{hint}")


def check_order(drafts: Sequence[HierarchyDraft], problems: Problems) -> None:
    """Names, and a circle: of several the first."""
    names = [draft.name for draft in drafts]
    waits = {draft.name: draft.settings.after for draft in drafts if draft.settings is not None}
    for name, after in waits.items():
        check_names(after, names, ("hierarchy", name, "after"), problems)
    try:
        graphlib.TopologicalSorter(waits).prepare()
    except graphlib.CycleError as error:
        circle = [str(name) for name in reversed(error.args[1])]
        what = f"a circle: {' waits for '.join(circle)}; delete one of them"
        problems.add(("hierarchy", circle[0], "after"), what)


def order_of(drafts: Iterable[HierarchyDraft]) -> dict[HierarchyId, tuple[HierarchyId, ...]]:
    """What each waits for, where it does."""
    return {
        HierarchyId(each.name): tuple(map(HierarchyId, each.settings.after))
        for each in drafts
        if each.settings and each.settings.after
    }
