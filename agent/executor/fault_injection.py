"""Injects resource failures for drills, by failing quick checks and recoveries without calling the kit.

Invariants:
- An injected fault ends when it expires, or when the resource is restored or removed on this node.
- Restore and remove actions are always executed for real.
"""

from agent.core.effects import StartAction
from agent.core.enums import Action
from agent.core.ids import Instant, Tag

_STARTS_OR_STOPS = frozenset({Action.RESTORE, Action.REMOVE, Action.FORCE_REMOVE})


class FaultInjector:
    """Holds the resource failures that drills have injected on this node, each with an expiry time."""

    def __init__(self) -> None:
        self._faults: dict[Tag, tuple[Instant, str]] = {}

    def fail(self, tag: Tag, until: Instant, reason: str) -> None:
        """Make a resource's quick checks and local recoveries fail with `reason` until the time `until`."""
        self._faults[tag] = until, reason

    def injected_failure(self, request: StartAction, at: Instant) -> str:
        """Return the injected failure reason for an action that is about to start, or "" to run it normally.

        Clear the fault if it has expired, or if the action restores or removes the resource.
        """
        until, reason = self._faults.get(request.tag, (at, ""))
        if request.action in _STARTS_OR_STOPS or at >= until:
            self._faults.pop(request.tag, None)
            return ""
        return reason if request.action in (Action.CHECK, Action.RECOVER) else ""
