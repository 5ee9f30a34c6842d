"""How long a member took to answer since the last look, from HAProxy's slow average. Pure.

Source: HAProxy 2.6, `stream_update_time_stats`: a plain mean of the first 512 requests; from then on each new
one replaces a 512th of it.
"""

from __future__ import annotations

from dataclasses import dataclass

from recovery_kits.haproxy.members import SeenMember

_WINDOW = 512
_ENOUGH = 50  # requests; HAProxy rounds to milliseconds, so of fewer nobody can tell
_ERRORS = 0.1  # of them


@dataclass(frozen=True)
class Counted:
    """What HAProxy has counted of a member since its workers began."""

    answered: int = 0
    errors: int = 0  # answered with a status of 5xx
    begins_ms: int = 0  # on average

    @classmethod
    def of(cls, seen: SeenMember) -> Counted:
        """At this look."""
        return cls(seen.total - seen.under_way, seen.errors, seen.begins_ms)

    def has_enough_since(self, before: Counted) -> bool:
        """Can it be told how long those between took?"""
        return self.answered - before.answered >= _ENOUGH

    def errs_since(self, before: Counted) -> bool:
        """Were many of those between errors?"""
        return self.errors - before.errors > _ERRORS * (self.answered - before.answered)

    def took_ms(self, before: Counted) -> float:
        """The mean of those between, of which there are enough."""
        plain = min(self.answered, _WINDOW) - min(before.answered, _WINDOW)
        left = (1 - 1 / _WINDOW) ** (self.answered - before.answered - plain)  # of what was there
        return max(0.0, (self._sum() - before._sum() * left) / (plain * left + _WINDOW * (1 - left)))

    def _sum(self) -> float:
        return max(0.0, self.begins_ms - 0.5) * min(self.answered, _WINDOW)  # it is rounded up


def since(before: Counted | None, now: Counted) -> Counted:
    """Where to count from: HAProxy begins anew when it is loaded."""
    return now if before is None or now.answered < before.answered else before
