"""Lasting faults of simulated applications, which no restart cures, such as a remote database outage."""

from typing import TYPE_CHECKING

from agent.core.effects import StartAction
from agent.core.enums import Action
from agent.core.ids import NodeId, Tag
from agent.core.state import Goal
from tests.simulated.machine import Machine

if TYPE_CHECKING:
    from tests.simulated.world import World


class ApplicationFaults:
    """The applications that cannot start on a host, or that start and then respond with errors."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._responds: dict[tuple[NodeId, Tag], bool] = {}

    def fail(self, node: NodeId, tag: Tag, *, responds: bool) -> None:
        """Make the application fail on a host until `heal` is called."""
        self._responds[node, tag] = responds
        if not responds:
            self._world.machines[node].working.discard(tag)

    def heal(self) -> None:
        """End every fault. An application that is running passes its next check."""
        self._responds.clear()

    def fails(self, machine: Machine, start: StartAction) -> bool:
        """Return whether a fault makes an action fail that would otherwise succeed."""
        if (machine.name, start.tag) not in self._responds:
            return False
        if start.action is Action.CHECK:
            # As in the executor, the health check is no part of a probe.
            hierarchy = machine.agent.node.state.hierarchies.get(start.hierarchy) if machine.agent else None
            return hierarchy is not None and hierarchy.goal is Goal.UP and start.tag in machine.working
        return start.action in (Action.RESTORE, Action.RECOVER)

    def responds(self, machine: Machine, start: StartAction) -> bool:
        """Return whether the action fails although the application is running."""
        return self.fails(machine, start) and self._responds[machine.name, start.tag]
