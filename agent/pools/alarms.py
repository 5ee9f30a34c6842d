"""Debounced alarms for persistent pool problems, such as too few instances or an unreachable worker."""

from collections.abc import Iterable, Mapping

from agent.core import effects
from agent.core.effects import Kind, Severity
from agent.core.text.phrases import Phrase, message
from agent.runtime.context import ServiceContext

DEBOUNCE_S = (
    30.0  # How long a problem must persist, because workers that boot together do not report at once.
)


class DebouncedAlarm:
    """Emits one notice for each problem of one kind that has persisted for `DEBOUNCE_S`.

    `resolved` is the kind and text of the notice to emit when a reported problem ends, if any. A problem of a
    `Lasting` kind is also an active condition.
    """

    def __init__(
        self,
        context: ServiceContext,
        kind: Kind,
        severity: Severity,
        *,
        resolved: tuple[Kind, Phrase] | None = None,
    ) -> None:
        self._context, self._kind, self._severity, self._resolved = context, kind, severity, resolved
        self._since = dict[str, float]()
        self._reported: set[str] | None = (
            None  # The subjects already reported, or None before the first update.
        )

    def reset(self) -> None:
        """Discard all tracked problems, for example because another node has become the pool planner."""
        for name in self._reported or ():
            self._context.conditions.clear(self._kind, name)
        self._since.clear()
        self._reported = None

    def update(self, problems: Mapping[str, Phrase | None], reported: Iterable[str] = ()) -> tuple[str, ...]:
        """Update the tracked problems, emit the notices that are due, and return the reported subjects.

        `problems` maps each subject to its current problem, or to None if it is healthy. `reported` lists the
        subjects that a previous planner has reported, and is used only by the first update after a reset.
        """
        now = self._context.clock.monotonic()
        if self._reported is None:
            self._reported = set(reported)
        self._since = {name: self._since.get(name, now) for name, problem in problems.items() if problem}
        for name in sorted(self._reported - self._since.keys()):
            self._reported.remove(name)
            self._context.conditions.clear(self._kind, name)
            if self._resolved is not None and name in problems:
                kind, text = self._resolved
                self._context.emit(kind, Severity.INFO, message("about", what=name, why=text))
        for name, since in self._since.items():
            if now - since >= DEBOUNCE_S and name not in self._reported and (problem := problems[name]):
                self._reported.add(name)
                if isinstance(self._kind.course, effects.Lasting):
                    self._context.conditions.set(self._kind, name, problem)
                else:
                    self._context.emit(self._kind, self._severity, problem)
        return tuple(sorted(self._reported))
