"""The decision whether an owner may start a move now, according to the guards in `move_rules`."""

from typing import NamedTuple

from agent.core.context import NodeContext
from agent.core.enums import Phase
from agent.core.ids import HierarchyId, Instant, NodeId
from agent.core.policy import ordering
from agent.core.policy.moves import move_backoff
from agent.core.policy.moves.move_rules import RULES, Cause, Guard
from agent.core.policy.ownership import preconditions
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import Goal


class MoveObstacle(NamedTuple):
    """A guard that applies, with its explanation for the operator."""

    guard: Guard
    text: str


def move_obstacle(context: NodeContext, name: HierarchyId, cause: Cause, at: Instant) -> MoveObstacle | None:
    """Return the first obstacle to moving a hierarchy off this node for `cause`, or None."""
    for guard in RULES[cause].guards:
        if text := _evaluate(context, name, guard, at):
            return MoveObstacle(guard, text)
    return None


def is_cleared(machine: HierarchyMachine, target: NodeId) -> bool:
    """Return whether the runtime's checks permit a move that the core starts (`SwitchbackCleared`).

    A hierarchy that is not in service needs no check, because its move interrupts nothing.
    """
    cleared = machine.state.switchback_cleared
    return cleared is None or target in cleared or machine.phase is not Phase.RUNNING


def _evaluate(context: NodeContext, name: HierarchyId, guard: Guard, at: Instant) -> str:
    machine = context.machines[name]
    match guard:
        case Guard.MAINTENANCE if machine.state.hands_off:
            return "the hierarchy is in maintenance"
        case Guard.FENCING if preconditions.runs_without_fencing(context, name):
            return "once stopped, the hierarchy could not be started again until its former owner is fenced"
        case Guard.BACKOFF if move_backoff.delays_maintenance_move(context, machine, at):
            return "the last move was aborted"
        case Guard.ORDER if machine.state.goal is Goal.UP:
            return ordering.move_obstacle(context, name)
        case _:
            return ""
