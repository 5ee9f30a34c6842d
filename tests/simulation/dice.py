"""How kits, fences and resets go when chance decides."""

from __future__ import annotations

from agent.core.effects import StartAction
from agent.core.enums import Action, Fault, Outcome
from agent.core.protocol_version import NEWEST
from tests.simulated.kits import STOPS
from tests.simulated.machine import Machine
from tests.simulated.script import Script, Shot, Turn

DRAWN = "as drawn"


class Dice(Script):
    """What a test scripts goes as it says; everything else is drawn."""

    def __init__(self, seed: int, grant_ms: int, speak: tuple[int, ...] = (NEWEST,)) -> None:
        """`speak`: vocabularies of the versions that are installed, one life after the other."""
        super().__init__(seed)
        self._grant_ms, self._speak, self._lives = grant_ms, speak, 0
        self.bad = 0.0  # share of actions that fail, hang, or that nobody answers; half as many don't show

    def unscripted(self, machine: Machine, start: StartAction) -> Turn:
        """A third of what is bad each."""
        dice, takes_ms = self.random.random(), max(1, start.limit_ms // 400) * machine.slow
        if dice < self.bad / 3:
            return Turn(Outcome.FAILED, takes_ms, DRAWN)
        if dice < self.bad * 2 / 3:
            return Turn(detail=DRAWN, hangs=True)
        unanswered = dice < self.bad and start.action not in STOPS
        unseen = self.bad <= dice < self.bad * 1.5 and start.action not in STOPS  # accepted, and not visible
        unknown = unanswered or (unseen and start.action is Action.CHECK)
        fault = Fault.IN_PART if unseen else Fault.HERE
        return Turn(Outcome.UNKNOWN if unknown else None, takes_ms, DRAWN, fault=fault)

    def shot(self, *, reached: bool) -> Shot:
        """It may work and nobody learn of it."""
        ms = self.random.randrange(1, self._grant_ms)
        return Shot(ms, strikes=reached, told=reached and self.random.random() < 0.8)

    def installed(self, machine: Machine) -> int:
        """Whose turn it is."""
        self._lives += 1
        return self._speak[(self._lives - 1) % len(self._speak)]

    def off_for_ms(self) -> int | None:
        """It boots again later."""
        return self.random.randrange(2, 30) * self._grant_ms
