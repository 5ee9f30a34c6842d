"""Troubles that last: pools that are short whatever the cluster does, and workers that aren't heard."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from agent.core.effects import Kind, Severity
from agent.core.phrases import Phrase, say
from agent.runtime.context import ServiceContext

LASTING_S = 30.0  # workers that start at the same time aren't all heard at once


class Lasting:
    """Troubles of one kind, told once each by whoever plans; `over`: what is told at their end."""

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
        self._told: set[str] | None = None  # None: it hasn't looked yet

    def forget(self) -> None:
        """Another node looks from now on."""
        self._since.clear()
        self._told = None

    def look(self, troubles: Mapping[str, Phrase | None], told: Iterable[str] = ()) -> tuple[str, ...]:
        """At all that there may be trouble with, as it is now: what is wrong, or None.

        Returns those that people know of; `told`: the same of whoever looked before this node.
        """
        now = self._context.clock.monotonic()
        if self._told is None:
            self._told = set(told)
        self._since = {name: self._since.get(name, now) for name, what in troubles.items() if what}
        for name in sorted(self._told - self._since.keys()):
            self._told.remove(name)
            if self._over is not None and name in troubles:
                kind, text = self._over
                self._context.emit(kind, Severity.INFO, say("about", what=name, why=text))
        for name, since in self._since.items():
            if now - since >= LASTING_S and name not in self._told and (trouble := troubles[name]):
                self._told.add(name)
                self._context.emit(self._kind, self._severity, trouble)
        return tuple(sorted(self._told))
