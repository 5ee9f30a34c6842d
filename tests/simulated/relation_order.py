"""The checker of the invariants (w1) and (w2) of tests/simulation/relations.py."""

from typing import TYPE_CHECKING

from agent.core.effects import Effect
from agent.core.enums import PeerStanding, Phase
from agent.core.events import Event
from agent.core.ids import HierarchyId
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import Goal
from tests.simulated.machine import Agent, Machine
from tests.simulated.rule import Checker, raise_violation

if TYPE_CHECKING:
    from tests.simulated.world import World


class RelationChecker(Checker):
    """A checker of the order in which each node starts and stops related hierarchies."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._phases = dict[tuple[int, HierarchyId], Phase]()  # By agent incarnation and hierarchy.

    def on_step(self, machine: Machine, agent: Agent, event: Event, effects: list[Effect]) -> None:
        """Check each hierarchy that has begun to start or stop in this step."""
        for name, hierarchy in agent.node.context.machines.items():
            before, phase = self._phases.get((agent.incarnation, name)), hierarchy.phase
            self._phases[agent.incarnation, name] = phase
            if before is Phase.STOPPED and phase is Phase.STARTING:
                self._check_start(machine, agent, hierarchy)
            elif before is Phase.RUNNING and phase is Phase.STOPPING and agent.node.state.departing:
                self._check_stop(machine, agent, hierarchy)

    def _check_start(self, machine: Machine, agent: Agent, hierarchy: HierarchyMachine) -> None:
        context = agent.node.context
        for awaited in hierarchy.spec.waits_for:
            self._world.counts["starts in order"] += 1
            register = context.authority.register(awaited)
            if register.owner is None:
                runs = False
            elif register.owner == machine.name:
                local = context.machines[awaited]
                runs = local.state.goal is Goal.UP and (local.state.arrived or local.all_active)
            else:
                report = context.peer_report(register.owner, awaited)
                is_known = register.unattended or context.peer_status(register.owner) is PeerStanding.ALIVE
                runs = is_known and report is not None and report.phase is Phase.RUNNING
            if not runs:
                raise_violation(
                    machine, self._world.now, f"(w1) {hierarchy.spec.name} starts before {awaited}"
                )

    def _check_stop(self, machine: Machine, agent: Agent, hierarchy: HierarchyMachine) -> None:
        leaving, name = hierarchy.state.leaving, hierarchy.spec.name
        if leaving is None or any(record.failed_why for _, record in hierarchy.resources()):
            return
        waited_ms = 0 if leaving.since is None else agent.node.state.stepped_at - leaving.since
        for dependent in agent.node.context.machines.values():
            is_owned = agent.node.context.authority.register(dependent.spec.name).owner == machine.name
            if name not in dependent.spec.waits_for or not is_owned:
                continue
            timeout_ms = dependent.spec.remove_ms
            if dependent.phase in (Phase.RUNNING, Phase.STOPPING) and waited_ms < timeout_ms:
                raise_violation(machine, self._world.now, f"(w2) {name} stops before {dependent.spec.name}")
