"""Validation of the relations between hierarchies: the keys `after`, `waits_for` and `avoid`."""

import graphlib
from collections.abc import Iterable, Sequence
from itertools import pairwise

from agent.config.resolve.hierarchies import HierarchyDraft
from agent.config.toml.positions import KeyPath
from agent.config.toml.values import Problems, did_you_mean, show
from agent.core.ids import HierarchyId


def check_names(after: Iterable[str], names: Sequence[str], where: KeyPath, problems: Problems) -> None:
    """Report each entry of a list of hierarchies that is not one of the hierarchy names in `names`."""
    for position, name in enumerate(after):
        if name not in names:
            hint = did_you_mean(name, names) or f"; defined hierarchies: {', '.join(names) or 'none'}"
            problems.add((*where, position), f"unknown hierarchy {show(name)}{hint}")


def check_order(drafts: Sequence[HierarchyDraft], problems: Problems) -> None:
    """Report invalid entries in the relations of the hierarchies, and the first cycle in the start order.

    Hierarchies may avoid each other, so `avoid` has no cycles to report.
    """
    names = [draft.name for draft in drafts]
    tables = {draft.name: draft.settings for draft in drafts if draft.settings is not None}
    for name, table in tables.items():
        check_names(table.after, names, ("hierarchy", name, "after"), problems)
        _check_relation(name, "waits_for", table.waits_for, names, problems=problems)
        _check_relation(name, "avoid", table.avoid, names, problems=problems)
    predecessors = {
        name: (*table.after, *(other for other in table.waits_for if other != name))
        for name, table in tables.items()
    }
    try:
        graphlib.TopologicalSorter(predecessors).prepare()
    except graphlib.CycleError as error:
        cycle = [str(name) for name in reversed(error.args[1])]
        keys = ["after" if other in tables[name].after else "waits_for" for name, other in pairwise(cycle)]
        text = (
            f"the start order forms a cycle: {' waits for '.join(cycle)}. Remove one of these "
            f"`{'` or `'.join(sorted(set(keys)))}` entries."
        )
        problems.add(("hierarchy", cycle[0], keys[0]), text)


def _check_relation(
    name: str, key: str, entries: Sequence[str], names: Sequence[str], *, problems: Problems
) -> None:
    where: KeyPath = ("hierarchy", name, key)
    check_names(entries, names, where, problems)
    for position, other in enumerate(entries):
        if other == name:
            problems.add((*where, position), f"{show(name)} cannot refer to itself. Remove this entry.")
        elif other in entries[:position]:
            problems.add((*where, position), f"{show(other)} is listed more than once. Remove this entry.")


def order_of(drafts: Iterable[HierarchyDraft]) -> dict[HierarchyId, tuple[HierarchyId, ...]]:
    """Return the hierarchies that must start first, for each hierarchy that sets `after` or `waits_for`."""
    return {
        HierarchyId(draft.name): tuple(map(HierarchyId, dict.fromkeys(predecessors)))
        for draft in drafts
        if draft.settings and (predecessors := (*draft.settings.after, *draft.settings.waits_for))
    }
