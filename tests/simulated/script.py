"""Scripted outcomes for a simulation: results of kit actions and fencing, and the downtime after a reset."""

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
class ScriptedResult:
    """The scripted outcome and duration of one resource action."""

    outcome: Outcome | None = None  # None means success, except that a check reports the actual state.
    takes_ms: int = 10
    detail: str = ""
    hangs: bool = False  # The action runs until it times out or is cancelled.
    fault: Fault = Fault.HERE
    progress: bool = False  # The kit reports progress throughout, which extends the timeout.


WORKS = ScriptedResult()
FAILS = ScriptedResult(Outcome.FAILED, detail="scripted")
UNANSWERED = ScriptedResult(Outcome.UNKNOWN, detail="nobody answers")
HANGS = ScriptedResult(hangs=True)
ACCEPTED = ScriptedResult(detail="accepted, and not shown yet", fault=Fault.IN_PART)  # For a restore.
NOT_SHOWN = ScriptedResult(
    Outcome.UNKNOWN, detail="accepted, and not shown", fault=Fault.IN_PART
)  # For a check.
DRIFTED = ScriptedResult(Outcome.FAILED, detail="changed by another tool", fault=Fault.IN_PART)


class FenceResult(NamedTuple):
    """The scripted outcome and duration of one attempt to fence a peer."""

    takes_ms: int
    powers_off: bool  # The target host loses power.
    confirmed: bool  # The node that requested the fencing receives a confirmation.


class Script:
    """The source of outcomes for a simulation, which a test can set for each node, resource and action.

    By default, every action succeeds quickly, fencing works, and a host that was reset stays off.
    """

    def __init__(self, seed: int = 0) -> None:
        self.random = Random(seed)  # The random generator of the whole simulation.
        self.fence_works = True
        self._always: dict[tuple[NodeId, Tag, Action], ScriptedResult] = {}
        self._next: dict[tuple[NodeId, Tag, Action], deque[ScriptedResult]] = {}

    def always(self, node: NodeId, tag: Tag, action: Action, result: ScriptedResult) -> None:
        """Use `result` for every future run of this action on this node and resource."""
        self._always[node, tag, action] = result

    def once(self, node: NodeId, tag: Tag, action: Action, *results: ScriptedResult) -> None:
        """Queue results for the next runs of this action, one per run. They take precedence over `always`."""
        self._next.setdefault((node, tag, action), deque()).extend(results)

    def clear(self) -> None:
        """Discard all scripted action results, so that the default applies again."""
        self._always.clear()
        self._next.clear()

    def next_result(self, machine: Machine, start: StartAction) -> ScriptedResult:
        """Return the result for an action that is starting, and consume it if it was queued with `once`."""
        key = machine.name, start.tag, start.action
        if self._next.get(key):
            return self._next[key].popleft()
        return self._always.get(key) or self.default_result(machine, start)

    def default_result(self, machine: Machine, start: StartAction) -> ScriptedResult:
        """Return the result of an action for which the test has scripted nothing."""
        return WORKS

    def fence_result(self, *, reached: bool) -> FenceResult:
        """Return the result of a fencing attempt. `reached` is whether the node can reach the fencing API."""
        works = self.fence_works and reached
        return FenceResult(FENCE_MS, powers_off=works, confirmed=works)

    def installed_version(self, machine: Machine) -> int:
        """Return the protocol version of the agent that is now starting on the host."""
        return machine.protocol_version

    def off_for_ms(self) -> int | None:
        """Return how long a host stays off after a reset, or None if it stays off until it is booted
        explicitly.
        """
        return None
