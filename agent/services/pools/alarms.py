"""Debounced alarms for persistent pool problems, such as too few instances or an unreachable worker."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from agent.core.effects import Kind, Severity
from agent.core.phrases import Phrase, say
from agent.runtime.context import ServiceContext

LASTING_S = 30.0  # How long a problem must persist, because workers that boot together do not report at once.


class Lasting:
    """Emits one notice for each problem of one kind that has persisted for `DEBOUNCE_S`.

    `resolved` is the kind and text of the notice to emit when a reported problem ends, if any.
    """

    def __init__(
        self,
        context: ServiceContext,
        kind: Kind,
        severity: Severity,
        *,
        over: tuple[Kind, Phrase] | None = None,
    ) -> None:
        self._context, self._kind, self._severity, self._over = context, kind, severity, over
        self._since = dict[str, float]()
        self._told: set[str] | None = None  # The subjects already reported, or None before the first update.

    def forget(self) -> None:
        """Discard all tracked problems, for example because another node has become the pool planner."""
        self._since.clear()
        self._told = None

    def look(self, troubles: Mapping[str, Phrase | None], told: Iterable[str] = ()) -> tuple[str, ...]:
        """Update the tracked problems, emit the notices that are due, and return the reported subjects.

        `problems` maps each subject to its current problem, or to None if it is healthy. `reported` lists the
        subjects that a previous planner has reported, and is used only by the first update after a reset.
        """
        now = self._context.clock.monotonic()
        if self._told is None:
            self._told = set(told)
        self._since = {name: self._since.get(name, now) for name, problem in troubles.items() if problem}
        for name in sorted(self._told - self._since.keys()):
            self._told.remove(name)
            if self._over is not None and name in troubles:
                kind, text = self._over
                self._context.emit(kind, Severity.INFO, say("about", what=name, why=text))
        for name, since in self._since.items():
            if now - since >= LASTING_S and name not in self._told and (problem := troubles[name]):
                self._told.add(name)
                self._context.emit(self._kind, self._severity, problem)
        return tuple(sorted(self._told))
