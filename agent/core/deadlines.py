"""Tracks the earliest pending deadline, so that the core can skip steps that cannot change anything.

Invariant: every time-dependent decision goes through `Deadlines.passed`, either directly or through a caller
that receives the deadline. All such decisions therefore stay the same until the earliest deadline that has
not passed, and a node whose last step changed nothing needs no full step before then. No separate code has to
predict when a rule will next apply.
"""

from __future__ import annotations

from agent.core.ids import FOREVER, NEVER, Instant


class Deadlines:
    """The earliest pending deadline of one node, collected again during each full step of the core."""

    def __init__(self) -> None:
        self.next_at = NEVER  # the earliest deadline that has not passed
        self._dirty, self._awaits_heartbeat = True, False

    def reset(self) -> None:
        """Clear the collected deadline and flags at the start of a full step."""
        self.next_at, self._dirty, self._awaits_heartbeat = FOREVER, False, False

    def passed(self, deadline: Instant, at: Instant) -> bool:
        """Return whether `deadline` has passed at `at`. If it has not, schedule a step for that instant."""
        if at >= deadline:
            return True
        self.next_at = min(self.next_at, deadline)
        return False

    def mark_dirty(self) -> None:
        """Force the next step to be a full one, because state that decisions depend on has changed."""
        self._dirty = True

    def reevaluate_on_heartbeat(self) -> None:
        """Force a full step on the next heartbeat, because a pending decision waits for a lease renewal."""
        self._awaits_heartbeat = True

    def can_skip_step(self, at: Instant, *, is_heartbeat: bool) -> bool:
        """Return whether a routine event at `at`, such as a tick or a heartbeat, can change no decision."""
        return at < self.next_at and not self._dirty and not (is_heartbeat and self._awaits_heartbeat)
