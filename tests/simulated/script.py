"""How everything goes that could go otherwise: kits, fences, machines that were reset."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

from agent.core.effects import StartAction
from agent.core.enums import Action, Fault, Outcome
from agent.core.ids import NodeId, Tag
from tests.simulated.machine import Machine

FENCE_MS = 500


@dataclass(frozen=True)
class Turn:
    """How one action goes."""

    outcome: Outcome | None = None  # None: well; and a check answers by what really runs
    takes_ms: int = 10
    detail: str = ""
    hangs: bool = False  # until its time limit, or a cancel
    fault: Fault = Fault.HERE
    progress: bool = False  # its kit reports some, all the while


WORKS = Turn()
FAILS = Turn(Outcome.FAILED, detail="scripted")
UNANSWERED = Turn(Outcome.UNKNOWN, detail="nobody answers")
HANGS = Turn(hangs=True)
ACCEPTED = Turn(detail="accepted, and not shown yet", fault=Fault.IN_PART)  # of a restore
NOT_SHOWN = Turn(Outcome.UNKNOWN, detail="accepted, and not shown", fault=Fault.IN_PART)  # of a check


class Shot(NamedTuple):
    """How one fence goes."""

    takes_ms: int
    strikes: bool  # the machine loses its power
    told: bool  # and whoever ordered it has evidence of that


class Script:
    """All goes well and quickly, unless a test says otherwise; a machine that was reset stays off."""

    def __init__(self, seed: int = 0) -> None:
        self.random = Random(seed)  # of the whole world
        self.fence_works = True
        self._always: dict[tuple[NodeId, Tag, Action], Turn] = {}
        self._next: dict[tuple[NodeId, Tag, Action], deque[Turn]] = {}

    def always(self, node: NodeId, tag: Tag, action: Action, turn: Turn) -> None:
        """From now on."""
        self._always[node, tag, action] = turn

    def once(self, node: NodeId, tag: Tag, action: Action, *turns: Turn) -> None:
        """Only the next time, or times."""
        self._next.setdefault((node, tag, action), deque()).extend(turns)

    def well(self) -> None:
        """Every kit behaves again."""
        self._always.clear()
        self._next.clear()

    def turn(self, machine: Machine, start: StartAction) -> Turn:
        """How this action goes."""
        key = machine.name, start.tag, start.action
        if self._next.get(key):
            return self._next[key].popleft()
        return self._always.get(key) or self.unscripted(machine, start)

    def unscripted(self, machine: Machine, start: StartAction) -> Turn:
        """How one goes of which the test says nothing."""
        return WORKS

    def shot(self, *, reached: bool) -> Shot:
        """How a fence goes; `reached`: by an API outside."""
        works = self.fence_works and reached
        return Shot(FENCE_MS, strikes=works, told=works)

    def installed(self, machine: Machine) -> int:
        """The vocabulary of the agent that starts there now."""
        return machine.speaks

    def off_for_ms(self) -> int | None:
        """How long a machine that was reset is away; None: until somebody boots it."""
        return None
