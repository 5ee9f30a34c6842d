"""Whether a machine is off, as far as EC2's descriptions show it.

Invariant: a description may be minutes old. One that says `stopped` may be from before the machine's last
start, so it counts only after one that still showed the machine on, and when none but such came for a while.
"""

from __future__ import annotations

SETTLED_S, SETTLED_LOOKS = 10.0, 5
ON = frozenset({"running", "stopping"})


class SwitchedOff:
    """What descriptions of one instance have shown, one after the other."""

    def __init__(self) -> None:
        # When they said `stopped`; None: none before has shown it on.
        self._off_at_s: list[float] | None = None

    def forget(self) -> None:
        """Something newer than all descriptions is known: the next ones begin anew."""
        self._off_at_s = None

    def settled(self, state: str, now_s: float) -> bool:
        """Take the next description in; whether the machine was seen going off, and has stayed so."""
        if state != "stopped":
            self._off_at_s = [] if state in ON else None
        elif self._off_at_s is not None:
            self._off_at_s.append(now_s)
        looks = self._off_at_s or []
        return len(looks) >= SETTLED_LOOKS and looks[-1] - looks[0] >= SETTLED_S
