"""What keeps a node from running a hierarchy: the answer of each question in `takeover`."""

from __future__ import annotations

from dataclasses import dataclass

from agent.core.enums import Reason
from agent.core.ids import FOREVER, Instant


@dataclass(frozen=True)
class Blocker:
    """Not yet, or not here."""

    reason: Reason
    until: Instant = FOREVER  # it is over by then, if nothing else ends it; FOREVER: nothing says when

    @property
    def is_for_votes(self) -> bool:
        """Is it others' votes that lack?"""
        return self.reason in (Reason.VOTES, Reason.UNREACHED, Reason.ARBITER_BOUND)
