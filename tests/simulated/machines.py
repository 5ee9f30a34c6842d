"""The machines of a world: what reaches them when, what runs on them, and who holds what."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from agent.core.authority.contract import Standing
from agent.core.enums import Quorum
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.model import Cluster
from agent.core.node import Node
from tests.simulated.agenda import Agenda, Call, Due
from tests.simulated.machine import Agent, Machine
from tests.simulated.setting import Setting


class Machines(Agenda):
    """See the top of this file. `G` is dead_after, in the world's milliseconds."""

    def __init__(self, cluster: Cluster, setting: Setting) -> None:
        """Every machine is powered."""
        super().__init__(pace_ms=max(1, cluster.heartbeat.dead_after_ms // 40))
        self.cluster, self.grant_ms = cluster, cluster.heartbeat.dead_after_ms
        self.setting = setting
        self.machines = {name: self._machine(name) for name in cluster.nodes}

    def _machine(self, name: NodeId) -> Machine:
        drift = self.setting.drift.get(name, 0)
        cluster = self.setting.clusters.get(name, self.cluster)
        return Machine(name, cluster, drift=drift, persist_ms=self.setting.persist_ms)

    # Time on a machine

    def wakes(self, machine: Machine, agent: Agent | None) -> int:
        """When this agent can do something again; now or earlier, if it can."""
        if agent is None or agent.stopped_until <= machine.asleep_until:
            return machine.asleep_until
        return agent.stopped_until

    def all_go_on_at(self) -> int:
        """When nobody is suspended or stopped any more, if nobody is anew; now or earlier, if nobody is.

        Nothing shortens what was drawn: whatever is to happen there, its heartbeats too, waits for that time.
        """
        return max(self.wakes(machine, machine.agent) for machine in self.machines.values())

    def deliver(self, machine: Machine, ms: int, what: Due) -> None:
        """Bring something to whatever agent lives there by then."""
        self.put(self.now + ms, Delivery(self, machine, None, what))

    def deliver_to(
        self, machine: Machine, agent: Agent, ms: int, what: Callable[..., None], *args: Any
    ) -> None:
        """Bring something to this agent alone."""
        self.put(self.now + ms, Delivery(self, machine, agent, Call(what, args)))

    # What is so

    def in_service(self, name: HierarchyId) -> list[NodeId]:
        """The machines on which every resource of it works."""
        tags = self.tags(name)
        return [each.name for each in self.machines.values() if tags <= each.working]

    def occupied(self, name: HierarchyId) -> list[NodeId]:
        """The machines on which any of it may run."""
        tags = self.tags(name)
        return [each.name for each in self.machines.values() if each.runs(tags)]

    def tags(self, name: HierarchyId) -> frozenset[Tag]:
        """Its resources, as the newest configuration that has it says."""
        files = (self.cluster, *(each.cluster for each in self.machines.values()))
        spec = next(spec for file in files for spec in file.hierarchies if spec.name == name)
        return frozenset([each.tag for each in spec.resources])

    def node(self, name: NodeId) -> Node:
        """The living agent's core."""
        agent = self.machines[name].agent
        assert agent is not None, f"no agent runs on {name}"
        return agent.node

    def holders(self, name: HierarchyId) -> list[NodeId]:
        """The nodes that have authority over it, as each counts itself."""
        return [each.name for each in self.claimants(name) if self._holds(each, name)]

    def claimants(self, name: HierarchyId) -> list[Machine]:
        """The machines whose agents own it or campaign for it: only those can hold it, where nodes vote."""
        vote = self.cluster.quorum is Quorum.MAJORITY
        return [
            each
            for each in self.machines.values()
            if each.agent is not None and (not vote or _claims(each.agent.node, name))
        ]

    def _holds(self, machine: Machine, name: HierarchyId) -> bool:
        assert machine.agent is not None, machine
        return machine.agent.node.parts.authority.standing(name, machine.clock(self.now)) is Standing.HELD


class Delivery(Due):
    """To a machine in this boot, or to one agent there; it waits while that can do nothing."""

    def __init__(self, world: Machines, machine: Machine, agent: Agent | None, what: Due) -> None:
        self._world, self._machine, self._agent, self._what = world, machine, agent, what
        self._boots = machine.boots

    def happen(self) -> None:
        """Now, later, or never."""
        world, machine = self._world, self._machine
        has_ended = self._agent is not None and machine.agent is not self._agent
        if not machine.powered or machine.boots != self._boots or has_ended:
            return
        if (wakes := world.wakes(machine, machine.agent)) > world.now:
            world.put(wakes, self)
        else:
            self._what.happen()


def _claims(node: Node, name: HierarchyId) -> bool:
    seat = node.state.quorum.seats.get(name)  # None: its file hasn't got it
    return seat is not None and seat.claim is not None
