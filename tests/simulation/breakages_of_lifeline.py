"""Ways to leave a guardian or a watchdog without the instant that it needs."""

from __future__ import annotations

from agent.core.ids import HierarchyId, Instant
from agent.core.parts import Parts
from tests.simulation.breakages import Patch, mutant


@mutant
def a_service_begins_on_any_grant() -> list[Patch]:
    """Also on one that ends sooner than a watchdog can count."""
    return [(Parts, "is_late_to_begin", lambda self, name, at: False)]


@mutant
def a_service_begins_beside_one_without_grants() -> list[Patch]:
    """Until that has some, the guardian is told nothing of any hierarchy."""

    def by_its_own(self: Parts, name: HierarchyId, at: Instant) -> bool:
        return self.authority.safe_until(name) - at < self.state.watchdog_ms

    return [(Parts, "is_late_to_begin", by_its_own)]


@mutant
def whatever_was_left_running_was_agreed() -> list[Patch]:
    """An agent that starts calls off the guardian of one that ended without a goodbye."""
    return [(Parts, "is_left_alone", Parts.was_left_running)]
