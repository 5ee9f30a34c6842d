"""Simulated user scripts whose checks are not local or have side effects, and the harm that they can do.

Invariants:
- (s4) No standby's action interrupts a healthy owner: a node destroys no shared object that works on the
  owner, unless that node is ending a run of its own.
- (s5) Until an operator uses maintenance, a standby that reaches a healthy owner runs no check that starts a
  second instance.
"""

from typing import TYPE_CHECKING

from agent.core.effects import CheckGate, StartAction
from agent.core.enums import REMOVALS, Action, Outcome, PeerStanding, Phase
from agent.core.ids import NodeId, Tag
from agent.core.state import Goal
from tests.simulated.machine import Agent, Machine
from tests.simulated.rule import raise_violation

if TYPE_CHECKING:
    from tests.simulated.world import World


class UserChecks:
    """The behaviour that user scripts add to the simulated kits."""

    def __init__(self, world: World) -> None:
        self._world = world
        # Resources like a DNS record: every host's check sees it, and every host's remove destroys it.
        self.shared = frozenset[Tag]()
        # Resources whose check starts an instance on a host where the cluster has started none.
        self.repairing = frozenset[Tag]()

    def is_skipped(self, machine: Machine, start: StartAction) -> bool:
        """Return whether a gate replaces a repairing check. Any other check runs, as if on false evidence."""
        if start.gate is None or start.tag not in self.repairing - machine.occupied - machine.strays:
            return False
        return start.gate is not CheckGate.UNLESS_ONLY_ON_OWNER or bool(self._others(machine, start.tag))

    def on_start(self, machine: Machine, agent: Agent, start: StartAction) -> None:
        """Apply the side effects of an action that is starting, and check the invariants."""
        if start.tag in self.shared and start.action in REMOVALS:
            self._destroy(machine, agent, start)
        elif start.tag in self.repairing and start.action is Action.CHECK:
            self._repair(machine, agent, start)

    def remote_outcome(self, machine: Machine, start: StartAction) -> Outcome | None:
        """Return OK if the action is a check that sees another host's instance, and otherwise None."""
        if start.action is Action.CHECK and start.tag in self.shared and self._others(machine, start.tag):
            self._world.counts["checks that saw another host"] += 1
            return Outcome.OK
        return None

    def _destroy(self, machine: Machine, agent: Agent, start: StartAction) -> None:
        world, hierarchy = self._world, agent.node.state.hierarchies[start.hierarchy]
        record = hierarchy.resources[start.tag]
        ends_own_run = hierarchy.past.was_up and record.is_busy and record.started is not False
        for other in self._others(machine, start.tag):
            if not ends_own_run and other in world.holders(start.hierarchy):
                raise_violation(machine, world.now, f"(s4) {start} interrupts the healthy owner {other}")
            world.machines[other].working.discard(start.tag)

    def _repair(self, machine: Machine, agent: Agent, start: StartAction) -> None:
        world, context = self._world, agent.node.context
        hierarchy = context.state.hierarchies[start.hierarchy]
        if hierarchy.goal is Goal.UP:  # The owner's check tests the instance that the cluster manages.
            machine.strays.discard(start.tag)
            return
        if start.tag in machine.occupied or start.tag in machine.strays:
            return
        machine.strays.add(start.tag)
        world.counts["instances started by a check"] += 1
        if context.state.maintenance or hierarchy.past.in_part:
            return
        for other in self._others(machine, start.tag):
            if context.peer_status(other) is PeerStanding.ALIVE:
                report = context.peer_report(other, start.hierarchy)
                if report is not None and report.phase is Phase.RUNNING and not report.awaits_standbys:
                    raise_violation(machine, world.now, f"(s5) {start} starts an instance beside {other}")

    def _others(self, machine: Machine, tag: Tag) -> list[NodeId]:
        """Return the other hosts on which the resource works."""
        hosts = self._world.machines.values()
        return [host.name for host in hosts if host is not machine and tag in host.working]
