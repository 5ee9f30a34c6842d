"""The table of one node's active conditions, which the services and the recovery kits maintain.

The table supplies the status warnings, the health problems and the metric `condition`. The declaration of a
`Kind` gives the severity of its event and its effect on health. The table is not stored, so a fault that
outlasts an agent restart is found and reported again.

Invariants:
- A transition emits the event, so a caller may report its finding after every check.
"""

from __future__ import annotations

from collections.abc import Callable, Container

from agent.core.conditions import Condition
from agent.core.effects import Kind, Notice, Severity, notify
from agent.core.ids import HierarchyId, Tag
from agent.core.phrases import Text
from agent.system.clock import boottime_ms


class Conditions:
    """The active conditions of this node, other than those of the core. Use it only on the event loop."""

    def __init__(self, log: Callable[[Notice], object]) -> None:
        self._log = log
        self._active = dict[tuple[Kind, str], Condition]()

    def active(self) -> list[Condition]:
        """Return the active conditions, oldest first."""
        return list(self._active.values())

    def get(self, kind: Kind, subject: str) -> Condition | None:
        """Return a condition, or None if it is not active."""
        return self._active.get((kind, subject))

    def set(
        self,
        kind: Kind,
        subject: str,
        text: Text,
        *,
        hierarchy: HierarchyId | None = None,
        tag: Tag | None = None,
        severity: Severity | None = None,
        announce: bool | None = None,
    ) -> None:
        """Activate a condition and emit its event, or only update its text if it is already active.

        The agent drops the condition when `hierarchy` or `tag` is deleted from the configuration. `severity`
        overrides the declared one. `announce` forces the event if true, and suppresses it if false.
        """
        severity, is_new = severity or kind.lasting.severity, (kind, subject) not in self._active
        self._active[kind, subject] = condition = Condition(kind, subject, text, hierarchy, tag)
        if is_new if announce is None else announce:
            self._emit(condition, kind, severity, text)

    def clear(self, kind: Kind, subject: str, text: Text | None = None) -> None:
        """End a condition if it is active, and then emit the closing event with `text`, if that is given."""
        if (condition := self._active.pop((kind, subject), None)) is not None and text is not None:
            self._emit(condition, Kind(kind.lasting.ends_with or kind.value), Severity.INFO, text)

    def retain(self, kind: Kind, subjects: Container[str]) -> None:
        """Drop the conditions of `kind` whose subject is not among `subjects`, without an event."""
        self.drop(lambda condition: condition.kind is kind and condition.subject not in subjects)

    def drop(self, is_obsolete: Callable[[Condition], bool]) -> None:
        """Drop the conditions for which `is_obsolete` is true, without an event."""
        self._active = {key: active for key, active in self._active.items() if not is_obsolete(active)}

    def _emit(self, about: Condition, kind: Kind, severity: Severity, text: Text) -> None:
        self._log(
            notify(boottime_ms(), kind, severity, text, hierarchy=about.hierarchy, tag=about.tag).notice
        )
