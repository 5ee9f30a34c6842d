"""Failures that a drill has this node's agent believe in.

Keeps: a pretence ends when the resource is stopped here, or by itself; whatever starts or stops it is done.
"""

from __future__ import annotations

from agent.core.effects import StartAction
from agent.core.enums import Action
from agent.core.ids import Instant, Tag

_STARTS_OR_STOPS = frozenset({Action.RESTORE, Action.REMOVE, Action.FORCE_REMOVE})


class FaultInjector:
    """Of one agent."""

    def __init__(self) -> None:
        self._failed: dict[Tag, tuple[Instant, str]] = {}

    def fail(self, tag: Tag, until: Instant, why: str) -> None:
        """The next check finds that it has failed, and it can't be repaired where it runs."""
        self._failed[tag] = until, why

    def why_failed(self, order: StartAction, at: Instant) -> str:
        """Why an action that is about to begin fails instead; "": it doesn't."""
        until, why = self._failed.get(order.tag, (at, ""))
        if order.action in _STARTS_OR_STOPS or at >= until:
            self._failed.pop(order.tag, None)
            return ""
        return why if order.action in (Action.CHECK, Action.RECOVER) else ""
