"""The result type of the checks that can prevent a node from taking over a hierarchy."""

from dataclasses import dataclass

from agent.core.enums import Reason
from agent.core.ids import FOREVER, Instant


@dataclass(frozen=True)
class Blocker:
    """The reason why this node may not take over a hierarchy now, and when that reason expires."""

    reason: Reason
    until: Instant = FOREVER  # when the blocker expires at the latest; FOREVER if it has no known end

    @property
    def lacks_votes(self) -> bool:
        """Return whether the node is blocked because it lacks the votes of other voters."""
        return self.reason in (Reason.VOTES, Reason.UNREACHED, Reason.ARBITER_BOUND)
