"""A simulated operator who changes the set of voters while random faults occur.

Hosts are replaced by new hosts with the same name, and nodes and arbiters are added and removed. As in the
real agent, each node activates a change with a restart, once its core accepts the change. Retired hosts are
powered on again from time to time, with their old state.
"""

from dataclasses import dataclass, replace
from random import Random

from agent.core.ids import NodeId
from agent.core.messages import BringInService
from agent.core.model import Cluster
from agent.core.node import Node
from tests.simulated.machine import Agent, Machine
from tests.simulated.world import STOP_TIMEOUT, World

RETRY_INTERVAL = 0.3  # In units of `dead_after`: the maximum time until an agent retries a change.
JOINT_RESTART_SHARE = 0.3  # The share of restarts that are joint restarts.
OPERATOR_INTERVAL = (
    8  # In units of `dead_after`: the maximum time until the operator checks the status again.
)
RETIRED_HOST_INTERVAL = (
    8  # In units of `dead_after`: the maximum time until a retired host is powered on or off.
)


@dataclass(eq=False)
class MembershipChange:
    """One membership change: the new configuration, its hosts, and the hosts that depart and join."""

    after: Cluster
    hosts: dict[NodeId, Machine]
    departing: list[Machine]
    new: list[Machine]


class VoterChanges:
    """A simulated operator who makes one membership change at a time and tracks each node's activation of
    it.
    """

    def __init__(self, world: World, random: Random) -> None:
        self._world, self._random = world, random
        self._step: MembershipChange | None = None
        self._count, self.has_settled = 0, False
        self.retired = list[NodeId]()  # The keys of the retired hosts in `World.machines`.

    def change(self, kind: str) -> None:
        """Start a membership change of this kind, unless one is in progress or this kind does not apply.

        A new host starts with the new configuration, without waiting for the other nodes.
        """
        world, before = self._world, self._world.cluster
        if self._step is not None or self.has_settled or (kind == "another arbiter" and not before.arbiter):
            return
        mark, node = str(self._count + 1), self._random.choice(before.nodes)
        if kind == "remove" and (
            len(before.nodes) < 3 or any(spec.nodes == (node,) for spec in before.hierarchies)
        ):
            return
        self._count += 1
        old_hosts = {name: world.machines[name] for name in before.nodes}
        for machine in world.machines.values():
            machine.known_hosts = machine.known_hosts or old_hosts
        departing = [world.machines[node]] if kind in {"replace", "remove"} else []
        if kind == "add":
            node = NodeId(f"new{mark}")
        after = replace(_changed(before, kind, node), voters_mark=mark)
        new = list[Machine]()
        if kind in {"add", "replace"}:
            new.append(Machine(node, after, id=f"new{mark}", persist_ms=world.setting.persist_ms))
        new_hosts = {
            name: host for name, host in old_hosts.items() if name in after.nodes and host not in departing
        }
        new_hosts |= {machine.name: machine for machine in new}
        self._step = MembershipChange(after, new_hosts, departing, new)
        self._register_hosts()
        world.counts[f"voters: {kind}"] += 1
        for name, machine in new_hosts.items():
            if machine not in new:
                world.at(world.now + self._delivery_delay_ms(), self._try_restart, self._step, name, machine)

    def _delivery_delay_ms(self) -> int:
        """Return a random delay until an agent receives the new configuration."""
        return self._random_ms(2)

    def _register_hosts(self) -> None:
        """Register each new host under its node name, and keep a replaced host under a different key."""
        step, world = self._step, self._world
        assert step is not None
        for machine in step.departing:
            key = machine.name
            if step.new:
                key = NodeId(f"{machine.name}-until-{step.after.voters_mark}")
                world.machines[key] = machine
            self.retired.append(key)
            world.at(world.now + self._random_ms(RETIRED_HOST_INTERVAL), self._toggle_retired_host, key)
        for machine in step.new:
            machine.known_hosts = step.hosts
            world.machines[machine.name] = machine
            world.at(world.now + self._random_ms(4), self._start, machine)

    def _toggle_retired_host(self, key: NodeId) -> None:
        """Power a retired host off, as the manual instructs, or start it again by mistake. Repeat at random
        intervals.
        """
        world = self._world
        if self.has_settled:
            return
        machine = world.machines[key]
        if machine.powered and machine.agent is not None and self._random.random() < 0.7:
            world.power_off(key)
        else:
            world.boot(key)
            world.start(key)
        world.at(world.now + self._random_ms(RETIRED_HOST_INTERVAL), self._toggle_retired_host, key)

    def _try_restart(self, step: MembershipChange, name: NodeId, machine: Machine) -> None:
        """Stop the agent for a restart if its core accepts the new voter list, and otherwise retry later."""
        world, agent = self._world, machine.agent
        if machine.cluster.voters_mark == step.after.voters_mark or step is not self._step:
            return
        if (
            agent is not None
            and world.resumes_at(machine, agent) <= world.now
            and self._accepts(step, agent.node)
        ):
            world.counts["voters: restarts"] += 1
            if JOINT_RESTART_SHARE and self._random.random() < JOINT_RESTART_SHARE and not self.has_settled:
                self._stop_owners(step, machine)
            world.stop(name)
            self._await_exit(step, name, machine, agent)
        else:
            world.at(world.now + self._random_ms(RETRY_INTERVAL), self._try_restart, step, name, machine)

    def _stop_owners(self, step: MembershipChange, voter: Machine) -> None:
        """Restart the owners' agents together with a voter's agent, as an operator may do.

        The simulated agents exit in any order, which can cost an owner its majority, so this also acts as a
        fault.
        """
        world = self._world
        for name, machine in step.hosts.items():
            if machine is not voter and machine.occupied:
                world.counts["voters: owners that stop with a voter"] += 1
                world.stop(name, goodbye_delay_ms=self._random_ms(1))
                world.at(world.now + STOP_TIMEOUT * world.grant_ms + self._random_ms(1), self._start, machine)

    def _await_exit(self, step: MembershipChange, name: NodeId, machine: Machine, agent: Agent) -> None:
        world = self._world
        if machine.agent is agent:
            world.at(
                world.now + self._random_ms(RETRY_INTERVAL), self._await_exit, step, name, machine, agent
            )
            return
        if (
            step is self._step
            and machine.powered
            and machine.agent is None
            and self._accepts(step, agent.node)
        ):
            machine.cluster, machine.known_hosts = step.after, step.hosts
            world.counts["voters: taken up"] += 1
            self._finish(step)
        world.at(world.now + self._random_ms(0.5), self._start, machine)
        world.at(world.now + self._random_ms(RETRY_INTERVAL), self._try_restart, step, name, machine)

    def _start(self, machine: Machine) -> None:
        # The host has not been replaced in the meantime.
        if self._world.machines.get(machine.name) is machine:
            self._world.start(machine.name)

    @staticmethod
    def _accepts(step: MembershipChange, node: Node) -> bool:
        return not node.context.authority.membership_change_rejection(step.after, node.state.stepped_at)

    def _finish(self, step: MembershipChange) -> None:
        """Complete the change if every node has activated it, which allows the next change to start."""
        if step is self._step and all(machine.known_hosts is step.hosts for machine in step.hosts.values()):
            self._world.cluster, self._step = step.after, None
            self._world.counts["voters: changed everywhere"] += 1

    def settle(self) -> None:
        """Stop making changes, abandon a change that no existing node has activated, and decommission retired
        hosts.

        From then on, the operator also confirms that a retired owner is off wherever a node needs that
        confirmation.
        """
        self.has_settled, step, world = True, self._step, self._world
        has_started = step is not None and any(
            host.known_hosts is step.hosts for host in step.hosts.values() if host not in step.new
        )
        if step is not None and not has_started:
            self._step = None
            for machine in step.new:
                self._decommission(machine.name)
            for machine in step.departing:
                key = self.retired.pop()
                world.machines[machine.name], world.machines[key] = machine, world.machines[machine.name]
        for key in self.retired:
            self._decommission(key)
        if step is not None and has_started and step.departing:
            self._confirm_off(step, step.departing[0].name)
        if world.counts["voters: disks lost"] or world.counts["voters: terms won by one that goes"]:
            self._confirm_removed()

    def _confirm_removed(self) -> None:
        """Periodically confirm with `--owner-is-off` that an owner which is no longer in the configuration is
        off.

        A removal can complete despite such an owner if no remaining node knew of its term.
        """
        world = self._world
        for key, machine in world.machines.items():
            registers = machine.agent.node.state.ownership.registers if machine.agent is not None else {}
            for hierarchy, register in registers.items():
                if register.owner is not None and register.owner not in machine.cluster.nodes:
                    world.command(key, BringInService(hierarchy=hierarchy, owner_is_off=register.owner))
        world.at(world.now + self._random_ms(OPERATOR_INTERVAL), self._confirm_removed)

    def _confirm_off(self, step: MembershipChange, gone: NodeId) -> None:
        """Periodically confirm with `--owner-is-off` that the departing host is off.

        Nodes need this confirmation if that host is still the owner or has not been fenced.
        """
        world = self._world
        for name, machine in step.hosts.items():
            if machine.agent is None or (gone in step.hosts and machine.known_hosts is step.hosts):
                continue  # In the new voter list, this name refers to the new host.
            for hierarchy, register in machine.agent.node.state.ownership.registers.items():
                if gone in {register.owner, *register.suspects}:
                    world.command(name, BringInService(hierarchy=hierarchy, owner_is_off=gone))
        world.at(world.now + self._random_ms(OPERATOR_INTERVAL), self._confirm_off, step, gone)

    def _decommission(self, key: NodeId) -> None:
        self._world.power_off(key)
        self._world.machines[key].decommissioned = True

    def _random_ms(self, max_periods: float) -> int:
        return 1 + int(self._world.grant_ms * max_periods * self._random.random())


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
                replace(spec, nodes=tuple(name for name in spec.nodes if name != node))
                for spec in before.hierarchies
            ]
            nodes = tuple(name for name in before.nodes if name != node)
            replaced = (*before.replaced, node)
            return replace(before, nodes=nodes, hierarchies=tuple(specs), replaced=replaced)
