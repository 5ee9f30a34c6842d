"""The base class of invariant checkers, which observe a simulation without influencing it."""

from typing import NoReturn

from agent.core.effects import Effect
from agent.core.events import Event
from agent.core.messages import Register
from tests.simulated.machine import Agent, Machine
from tests.simulated.violation import ViolationError


class Checker:
    """An observer that raises `ViolationError` at the first step that violates one of its invariants.

    The simulation calls every hook of every checker. A subclass overrides the hooks that it needs.
    """

    def on_step(self, machine: Machine, agent: Agent, event: Event, effects: list[Effect]) -> None:
        """Observe one step of a core, before any of its effects is executed."""

    def on_suspend(self, machine: Machine) -> None:
        """Observe that a host has been suspended."""

    def on_register_stored(self, register: Register) -> None:
        """Observe that a node or the arbiter has durably stored a register."""

    def on_end(self) -> None:
        """Run the final checks at the end of the simulation."""


def raise_violation(machine: Machine, now: int, description: str) -> NoReturn:
    """Raise a `ViolationError` that names the simulation time and the host."""
    raise ViolationError(f"at {now} ms on {machine.name}: {description}")
