"""An operator who changes who votes, in the midst of everything else that befalls a cluster.

Machines are replaced by others of the same names, nodes and arbiters come and go. Each node takes the change
up as its agent does: between two lives, if its core has nothing against it. Machines that went are left
running, and come back from time to time, with what they knew.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from random import Random

from agent.core.ids import NodeId
from agent.core.messages import BringInService
from agent.core.model import Cluster
from agent.core.node import Node
from tests.simulated.machine import Agent, Machine
from tests.simulated.world import LEAVES_WITHIN, World

AGAIN = 0.3  # times G, until an agent looks again whether it may
ACCOMPANIED = 0.3  # share of the restarts
PATIENCE = 8  # times G, until the operator looks at the status again
OLD_ONES_RETURN = 8  # times G, until a machine that went comes back, if it is off


@dataclass(eq=False)
class Step:
    """One configuration that has other voters than the one before."""

    after: Cluster
    knows: dict[NodeId, Machine]
    gone: list[Machine]
    new: list[Machine]


class VoterChanges:
    """Of one world; `begin` it before its agents start."""

    def __init__(self, world: World, random: Random) -> None:
        self._world, self._random = world, random
        self._step: Step | None = None
        self._count, self.over = 0, False
        self.retired = list[NodeId]()  # keys of machines that went

    def change(self, kind: str) -> None:
        """Write another configuration, unless one is on its way; new machines start at once."""
        world, before = self._world, self._world.cluster
        if self._step is not None or self.over or (kind == "another arbiter" and not before.arbiter):
            return
        mark, node = str(self._count + 1), self._random.choice(before.nodes)
        if kind == "remove" and (
            len(before.nodes) < 3 or any(each.nodes == (node,) for each in before.hierarchies)
        ):
            return
        self._count += 1
        knows = {name: world.machines[name] for name in before.nodes}
        for machine in world.machines.values():
            machine.knows = machine.knows or knows
        gone = [world.machines[node]] if kind in {"replace", "remove"} else []
        if kind == "add":
            node = NodeId(f"new{mark}")
        after = replace(_changed(before, kind, node), voters_mark=mark)
        new = list[Machine]()
        if kind in {"add", "replace"}:
            new.append(Machine(node, after, id=f"new{mark}", persist_ms=world.setting.persist_ms))
        known = {name: each for name, each in knows.items() if name in after.nodes and each not in gone}
        known |= {machine.name: machine for machine in new}
        self._step = Step(after, known, gone, new)
        self._place()
        world.counts[f"voters: {kind}"] += 1
        for name, machine in known.items():
            if machine not in new:
                world.at(world.now + self._first_look_ms(), self._look, self._step, name, machine)

    def _first_look_ms(self) -> int:
        """Until an agent has the new configuration."""
        return self._span(2)

    def _place(self) -> None:
        """What goes by a name from now on is the new machine; the one that goes is kept under another key."""
        step, world = self._step, self._world
        assert step is not None
        for machine in step.gone:
            key = machine.name
            if step.new:
                key = NodeId(f"{machine.name}-until-{step.after.voters_mark}")
                world.machines[key] = machine
            self.retired.append(key)
            world.at(world.now + self._span(OLD_ONES_RETURN), self._return, key)
        for machine in step.new:
            machine.knows = step.knows
            world.machines[machine.name] = machine
            world.at(world.now + self._span(4), self._start, machine)

    def _return(self, key: NodeId) -> None:
        """It is shut down for the change, as an operator is told to; and somebody starts it again."""
        world = self._world
        if self.over:
            return
        machine = world.machines[key]
        if machine.powered and machine.agent is not None and self._random.random() < 0.7:
            world.power_off(key)
        else:
            world.boot(key)
            world.start(key)
        world.at(world.now + self._span(OLD_ONES_RETURN), self._return, key)

    def _look(self, step: Step, name: NodeId, machine: Machine) -> None:
        """Does this agent's core let its next life go by the new list?"""
        world, agent = self._world, machine.agent
        if machine.cluster.voters_mark == step.after.voters_mark or step is not self._step:
            return
        if agent is not None and world.wakes(machine, agent) <= world.now and self._may(step, agent.node):
            world.counts["voters: restarts"] += 1
            if ACCOMPANIED and self._random.random() < ACCOMPANIED and not self.over:
                self._stop_owners(step, machine)
            world.stop(name)
            self._await_end(step, name, machine, agent)
        else:
            world.at(world.now + self._span(AGAIN), self._look, step, name, machine)

    def _stop_owners(self, step: Step, voter: Machine) -> None:
        """Their agents restart with a voter's (`agent.reconfig.joint_restart`).

        Here they end in any order, which may cost an owner its majority: so this is a fault, too.
        """
        world = self._world
        for name, machine in step.knows.items():
            if machine is not voter and machine.occupied:
                world.counts["voters: owners that stop with a voter"] += 1
                world.stop(name, stays_ms=self._span(1))
                world.at(world.now + LEAVES_WITHIN * world.grant_ms + self._span(1), self._start, machine)

    def _await_end(self, step: Step, name: NodeId, machine: Machine, agent: Agent) -> None:
        world = self._world
        if machine.agent is agent:
            world.at(world.now + self._span(AGAIN), self._await_end, step, name, machine, agent)
            return
        if step is self._step and machine.powered and machine.agent is None and self._may(step, agent.node):
            machine.cluster, machine.knows = step.after, step.knows
            world.counts["voters: taken up"] += 1
            self._finish(step)
        world.at(world.now + self._span(0.5), self._start, machine)
        world.at(world.now + self._span(AGAIN), self._look, step, name, machine)

    def _start(self, machine: Machine) -> None:
        if self._world.machines.get(machine.name) is machine:  # it didn't go meanwhile
            self._world.start(machine.name)

    @staticmethod
    def _may(step: Step, node: Node) -> bool:
        return not node.parts.authority.why_no_change(step.after, node.state.stepped_at)

    def _finish(self, step: Step) -> None:
        """Once all have it, it is the cluster's, and the next one may come."""
        if step is self._step and all(each.knows is step.knows for each in step.knows.values()):
            self._world.cluster, self._step = step.after, None
            self._world.counts["voters: changed everywhere"] += 1

    def settle(self) -> None:
        """The operator ends what no node has begun, and shuts down for good what went."""
        self.over, step, world = True, self._step, self._world
        begun = step is not None and any(
            each.knows is step.knows for each in step.knows.values() if each not in step.new
        )
        if step is not None and not begun:
            self._step = None
            for machine in step.new:
                self._scrap(machine.name)
            for machine in step.gone:
                key = self.retired.pop()
                world.machines[machine.name], world.machines[key] = machine, world.machines[machine.name]
        for key in self.retired:
            self._scrap(key)
        if step is not None and begun and step.gone:
            self._confirm_off(step, step.gone[0].name)
        if world.counts["voters: disks lost"] or world.counts["voters: terms won by one that goes"]:
            self._confirm_removed()

    def _confirm_removed(self) -> None:
        """The same where a removal went on all the same: no node that stayed knew of that term."""
        world = self._world
        for key, machine in world.machines.items():
            registers = machine.agent.node.state.ownership.registers if machine.agent is not None else {}
            for hierarchy, register in registers.items():
                if register.owner is not None and register.owner not in machine.cluster.nodes:
                    world.command(key, BringInService(hierarchy=hierarchy, owner_is_off=register.owner))
        world.at(world.now + self._span(PATIENCE), self._confirm_removed)

    def _confirm_off(self, step: Step, gone: NodeId) -> None:
        """As nodes ask for if the machine that went, and is off for good, has won a term or isn't fenced."""
        world = self._world
        for name, machine in step.knows.items():
            if machine.agent is None or (gone in step.knows and machine.knows is step.knows):
                continue  # where it has the new list, that name is the new machine's
            for hierarchy, register in machine.agent.node.state.ownership.registers.items():
                if gone in {register.owner, *register.suspects}:
                    world.command(name, BringInService(hierarchy=hierarchy, owner_is_off=gone))
        world.at(world.now + self._span(PATIENCE), self._confirm_off, step, gone)

    def _scrap(self, key: NodeId) -> None:
        self._world.power_off(key)
        self._world.machines[key].scrapped = True

    def _span(self, most_grants: float) -> int:
        return 1 + int(self._world.grant_ms * most_grants * self._random.random())


def _changed(before: Cluster, kind: str, node: NodeId) -> Cluster:
    match kind:
        case "arbiter":
            return replace(before, arbiter=not before.arbiter)
        case "another arbiter":
            former, *others = before.arbiters
            return replace(before, arbiters=tuple(others) or (former, former + "'"))
        case "add":
            return replace(before, nodes=(*before.nodes, node))
        case "replace":
            return replace(before, replaced=(*before.replaced, node))
        case _:
            specs = [
                replace(each, nodes=tuple(name for name in each.nodes if name != node))
                for each in before.hierarchies
            ]
            nodes = tuple(name for name in before.nodes if name != node)
            replaced = (*before.replaced, node)
            return replace(before, nodes=nodes, hierarchies=tuple(specs), replaced=replaced)
