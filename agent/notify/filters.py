"""Selects the notices that a notification destination receives."""

from collections.abc import Mapping

from agent.config.model import Config
from agent.config.schema.notify import NotifyTable
from agent.core.effects import Kind, Notice, Severity
from agent.core.ids import HierarchyId, Tag
from agent.notify.incident import read_announcement

_RANK = {severity: rank for rank, severity in enumerate((Severity.INFO, Severity.WARNING, Severity.ALARM))}


class NoticeFilter:
    """A predicate that applies one destination's filters: minimum severity, notice kinds and hierarchies."""

    def __init__(self, table: NotifyTable, hierarchy_by_tag: Mapping[Tag, HierarchyId]) -> None:
        self._table, self._hierarchy_by_tag = table, hierarchy_by_tag

    def __call__(self, notice: Notice) -> bool:
        """Return whether the destination should receive `notice`.

        A notice that concerns no hierarchy always passes the hierarchy filter.
        """
        table = self._table
        if notice.kind is Kind.INCIDENT:
            return self._wants_incident(notice)
        if _RANK[notice.severity] < _RANK[table.severity] or (
            table.notices and notice.kind not in table.notices
        ):
            return False
        hierarchy = notice.hierarchy or (self._hierarchy_by_tag.get(notice.tag) if notice.tag else None)
        return not table.hierarchies or hierarchy is None or hierarchy in table.hierarchies

    def _wants_incident(self, notice: Notice) -> bool:
        """Return whether the destination receives an incident, whose resolution passes if its opening does.

        The hierarchy filter cannot name a managed pool or a deleted hierarchy, so it does not apply to them.
        """
        table, name = self._table, notice.hierarchy
        severity = (read_announcement(notice) or notice).severity
        if Kind.INCIDENT not in table.notices or _RANK[severity] < _RANK[table.severity]:
            return False
        return (
            not table.hierarchies or name in table.hierarchies or name not in self._hierarchy_by_tag.values()
        )


def hierarchies_by_tag(config: Config) -> dict[Tag, HierarchyId]:
    """Map each resource tag to its hierarchy, for filtering notices that name only a resource."""
    return {
        resource.tag: hierarchy.name
        for hierarchy in config.cluster.hierarchies
        for resource in hierarchy.resources
    }
