"""The hosts of a simulated cluster: delivery of events to them, and queries of what runs where."""

from collections.abc import Callable
from typing import Any

from agent.core.authority.contract import AuthorityStatus
from agent.core.enums import Quorum
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.model import Cluster
from agent.core.node import Node
from tests.simulated.event_queue import EventQueue, ScheduledCall, ScheduledEvent
from tests.simulated.machine import Agent, Machine
from tests.simulated.setting import Setting


class Machines(EventQueue):
    """An event queue with the hosts of one cluster. This is the base class of `World`.

    `grant_ms` is the cluster's `dead_after`, which is also the duration of a lease grant.
    """

    def __init__(self, cluster: Cluster, setting: Setting) -> None:
        """Create one powered-on host, without an agent, for each node of the cluster."""
        super().__init__(poll_interval_ms=max(1, cluster.heartbeat.dead_after_ms // 40))
        self.cluster, self.grant_ms = cluster, cluster.heartbeat.dead_after_ms
        self.setting = setting
        self.machines = {name: self._create_machine(name) for name in cluster.nodes}

    def _create_machine(self, name: NodeId) -> Machine:
        drift = self.setting.drift.get(name, 0)
        cluster = self.setting.clusters.get(name, self.cluster)
        return Machine(name, cluster, drift=drift, persist_ms=self.setting.persist_ms)

    # Event delivery

    def resumes_at(self, machine: Machine, agent: Agent | None) -> int:
        """Return the time at which the agent resumes from a suspension or SIGSTOP.

        The result is not later than `now` if the agent can run.
        """
        if agent is None or agent.stopped_until <= machine.asleep_until:
            return machine.asleep_until
        return agent.stopped_until

    def all_resumed_at(self) -> int:
        """Return the time at which all current suspensions and SIGSTOPs have ended.

        The result is not later than `now` if there are none. A pause cannot be shortened, because the host's
        pending events and heartbeats have already been rescheduled for its end.
        """
        return max(self.resumes_at(machine, machine.agent) for machine in self.machines.values())

    def deliver(self, machine: Machine, ms: int, event: ScheduledEvent) -> None:
        """Deliver an event to the host after `ms`, regardless of which agent runs there by then."""
        self.put(self.now + ms, Delivery(self, machine, None, event))

    def deliver_to(
        self, machine: Machine, agent: Agent, ms: int, callback: Callable[..., None], *args: Any
    ) -> None:
        """Call `callback(*args)` after `ms`, provided that this agent is still running."""
        self.put(self.now + ms, Delivery(self, machine, agent, ScheduledCall(callback, args)))

    # Queries of the actual state

    def in_service(self, name: HierarchyId) -> list[NodeId]:
        """Return the hosts on which every resource of the hierarchy is working."""
        tags = self.tags(name)
        return [machine.name for machine in self.machines.values() if tags <= machine.working]

    def occupied(self, name: HierarchyId) -> list[NodeId]:
        """Return the hosts on which any resource of the hierarchy may be running."""
        tags = self.tags(name)
        return [machine.name for machine in self.machines.values() if machine.runs(tags)]

    def tags(self, name: HierarchyId) -> frozenset[Tag]:
        """Return the hierarchy's resource tags, from the newest configuration that defines the hierarchy."""
        files = (self.cluster, *(machine.cluster for machine in self.machines.values()))
        spec = next(spec for file in files for spec in file.hierarchies if spec.name == name)
        return frozenset([resource.tag for resource in spec.resources])

    def node(self, name: NodeId) -> Node:
        """Return the core of the agent that is running on the named host."""
        agent = self.machines[name].agent
        assert agent is not None, f"no agent runs on {name}"
        return agent.node

    def holders(self, name: HierarchyId) -> list[NodeId]:
        """Return the nodes that currently believe that they have authority over the hierarchy."""
        return [machine.name for machine in self.claimants(name) if self._has_authority(machine, name)]

    def claimants(self, name: HierarchyId) -> list[Machine]:
        """Return the hosts that could have authority over the hierarchy.

        With majority quorum, these are the hosts whose agents own it or campaign for it. Without quorum, they
        are all hosts with a running agent.
        """
        uses_quorum = self.cluster.quorum is Quorum.MAJORITY
        return [
            machine
            for machine in self.machines.values()
            if machine.agent is not None and (not uses_quorum or _has_claim(machine.agent.node, name))
        ]

    def _has_authority(self, machine: Machine, name: HierarchyId) -> bool:
        assert machine.agent is not None, machine
        return (
            machine.agent.node.context.authority.status(name, machine.clock(self.now)) is AuthorityStatus.HELD
        )


class Delivery(ScheduledEvent):
    """An event for one boot of a host, or for one agent on it. It is deferred while the receiver is
    paused.
    """

    def __init__(self, world: Machines, machine: Machine, agent: Agent | None, event: ScheduledEvent) -> None:
        self._world, self._machine, self._agent, self._event = world, machine, agent, event
        self._boots = machine.boots

    def fire(self) -> None:
        """Run the event, defer it until the receiver resumes, or drop it if the receiver no longer exists."""
        world, machine = self._world, self._machine
        has_ended = self._agent is not None and machine.agent is not self._agent
        if not machine.powered or machine.boots != self._boots or has_ended:
            return
        if (resumes_at := world.resumes_at(machine, machine.agent)) > world.now:
            world.put(resumes_at, self)
        else:
            self._event.fire()


def _has_claim(node: Node, name: HierarchyId) -> bool:
    election = node.state.quorum.seats.get(name)  # None if the node's configuration lacks the hierarchy.
    return election is not None and election.claim is not None
