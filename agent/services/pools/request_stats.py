"""What load balancers count of an instance since it began: its requests, and how long it takes to answer.

Keeps: nothing that an instance did is held against the next one at its address, nor a slow hour against one
that nobody asks any more.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field

OWN = 2_048  # requests, after which HAProxy's average, of the last thousand or so, is the instance's own
LATELY_S = 60.0


@dataclass
class Counts:
    """Of the instance on one node. Where somebody else begins to plan, he begins to count, too."""

    requests: int = 0
    _begins_ms: int = 0
    _asked_s: float = float("-inf")  # when somebody asked it last
    _totals: dict[Hashable, int] = field(default_factory=dict)  # as each balancer told last
    _age_ms: int = 0

    def take(self, balancer: Hashable, total: int, begins_ms: int, at_s: float) -> None:
        """What one balancer tells of the address."""
        before = self._totals.get(balancer, total)
        more = total - before if total >= before else total  # it counts from 0 after a reload
        self._totals[balancer] = total
        if more:
            self.requests, self._begins_ms, self._asked_s = self.requests + more, begins_ms, at_s

    def aged(self, age_ms: int) -> None:
        """How old the instance is now: one that is younger than before is another one."""
        if age_ms < self._age_ms:
            self.requests = 0
        self._age_ms = age_ms

    def answer_ms(self, at_s: float) -> int | None:
        """Until an answer begins, on average; None: unknown."""
        return self._begins_ms if self.requests >= OWN and at_s - self._asked_s < LATELY_S else None
