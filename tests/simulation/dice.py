"""Random outcomes for kit actions, fencing and host resets."""

from __future__ import annotations

from agent.core.effects import StartAction
from agent.core.enums import Action, Fault, Outcome
from agent.core.protocol_version import NEWEST
from tests.simulated.kits import STOPS
from tests.simulated.machine import Machine
from tests.simulated.script import Script, Shot, Turn

DRAWN = "as drawn"


class Dice(Script):
    """A `Script` that chooses every outcome at random, except for those that a test has scripted."""

    def __init__(self, seed: int, grant_ms: int, speak: tuple[int, ...] = (NEWEST,)) -> None:
        """Create the script. Successive agent starts cycle through the protocol versions in `versions`."""
        super().__init__(seed)
        self._grant_ms, self._speak, self._lives = grant_ms, speak, 0
        # The share of actions that fail, hang or have an unknown result. Half as many again are accepted
        # without a visible effect.
        self.bad = 0.0

    def unscripted(self, machine: Machine, start: StartAction) -> Turn:
        """Return a random action result. `failure_rate` is split equally among failures, hangs and unknown
        results.
        """
        roll, takes_ms = self.random.random(), max(1, start.limit_ms // 400) * machine.slow
        if roll < self.bad / 3:
            return Turn(Outcome.FAILED, takes_ms, DRAWN)
        if roll < self.bad * 2 / 3:
            return Turn(detail=DRAWN, hangs=True)
        unanswered = roll < self.bad and start.action not in STOPS
        # Accepted, but not yet visible.
        unseen = self.bad <= roll < self.bad * 1.5 and start.action not in STOPS
        unknown = unanswered or (unseen and start.action is Action.CHECK)
        fault = Fault.IN_PART if unseen else Fault.HERE
        return Turn(Outcome.UNKNOWN if unknown else None, takes_ms, DRAWN, fault=fault)

    def shot(self, *, reached: bool) -> Shot:
        """Return a random fencing result. In 20 % of the successful attempts, the confirmation is lost."""
        ms = self.random.randrange(1, self._grant_ms)
        return Shot(ms, strikes=reached, told=reached and self.random.random() < 0.8)

    def installed(self, machine: Machine) -> int:
        """Return the next protocol version in the cycle, for an agent that is starting."""
        self._lives += 1
        return self._speak[(self._lives - 1) % len(self._speak)]

    def off_for_ms(self) -> int | None:
        """Return a random downtime after a reset, from 2 to 29 times `dead_after`."""
        return self.random.randrange(2, 30) * self._grant_ms
