"""Membership changes with faults at their most vulnerable moments, which random timing rarely hits.

Some nodes receive a change late, and the next change follows immediately. Meanwhile, hierarchies are switched
over, even to a departing host. A node that wins a term is cut off before it can announce that, or loses its
voter, and then stops its resources slowly. A node loses its disk while only some nodes have the change, and
returns with either the old or the new configuration.
"""

from collections.abc import Sequence
from random import Random

from agent.core.effects import Kind, Notice
from agent.core.ids import NodeId
from agent.core.messages import BringInService
from tests.simulated.machine import Machine
from tests.simulated.world import World
from tests.simulation.voter_changes import MembershipChange, VoterChanges

MAX_CHANGE_DELAY = 24  # In units of `dead_after`: the maximum delay until a late node receives a change.
DISTURBANCE_INTERVAL = 4  # In units of `dead_after`: the maximum time between two disturbances of a change.
SLOWDOWN = 300  # With this factor, removing a resource takes most of its timeout.


class AdversarialVoterChanges(VoterChanges):
    """A simulated operator whose membership changes are disturbed by deliberately timed faults."""

    def __init__(self, world: World, random: Random, kinds: Sequence[str]) -> None:
        super().__init__(world, random)
        self._kinds, self._has_lost_a_disk = kinds, False
        world.listeners.append(self._on_notice)

    def _delivery_delay_ms(self) -> int:
        return self._random_ms(self._random.choice((MAX_CHANGE_DELAY, 0.5)))

    def _register_hosts(self) -> None:
        super()._register_hosts()
        self._world.at(self._world.now + self._random_ms(DISTURBANCE_INTERVAL), self._disturb, self._step)

    def _finish(self, step: MembershipChange) -> None:
        super()._finish(step)
        if self._step is None and self._random.random() < 0.5:
            self.change(self._random.choice(self._kinds))

    def _disturb(self, step: MembershipChange) -> None:
        """Request a switchover or destroy a disk, and repeat at random intervals while the change is in
        progress.
        """
        world = self._world
        if step is not self._step or self.has_settled:
            return
        staying = [host for host in step.hosts.values() if host not in step.new]
        late = [host for host in staying if host.known_hosts is not step.hosts]
        machine = self._random.choice(late)
        if len(late) < len(staying) and self._random.random() < 0.1:
            self._lose_disk(step, self._random.choice(staying))
        else:
            self._repair(step)
            spec = self._random.choice(machine.cluster.hierarchies)
            target = step.departing[0].name if step.departing else self._random.choice(spec.nodes)
            world.command(machine.name, BringInService(hierarchy=spec.name, node=target))
        world.at(world.now + self._random_ms(DISTURBANCE_INTERVAL), self._disturb, step)

    def _repair(self, step: MembershipChange) -> None:
        """Clear the random network, arbiter and disk faults, which would otherwise block most changes.

        The departing hosts are booted too.
        """
        world = self._world
        world.network.heal()
        world.arbiter.heal()
        for key, machine in world.machines.items():
            machine.disk_full = False
            if machine in step.departing:
                world.boot(key)

    def _lose_disk(self, step: MembershipChange, machine: Machine) -> None:
        """Reboot a host with an empty disk, at most once per run.

        Do nothing if a departing host leaves a hierarchy unattended, because this disk may hold the only
        other record of that.
        """
        is_over = step is not self._step or self.has_settled
        if is_over or self._has_lost_a_disk or any(map(_leaves_running, step.departing)):
            return
        world, self._has_lost_a_disk = self._world, True
        world.counts["voters: disks lost"] += 1
        world.lose_disk(machine.name)
        machine.id = "another"
        if self._random.random() < 0.5:
            machine.cluster, machine.known_hosts = step.after, step.hosts
        world.at(world.now + self._random_ms(1), world.boot, machine.name)
        self._finish(step)

    def _on_notice(self, machine: Machine, notice: Notice) -> None:
        world, step = self._world, self._step
        if notice.kind is not Kind.OWNERSHIP_TAKEN or step is None or self.has_settled:
            return
        world.counts["voters: terms won by one that goes"] += machine in step.departing
        if machine in step.departing or self._random.random() < 0.3:
            self._isolate_winner(step, machine)

    def _isolate_winner(self, step: MembershipChange, winner: Machine) -> None:
        """Slow the winner's kits, and take away its voters by a partition or a lost disk.

        After a partition, the voters try to activate the change at once.
        """
        world = self._world
        world.at(world.now + self._random_ms(1), setattr, winner, "slow", SLOWDOWN)
        late = [host for host in step.hosts.values() if host.known_hosts is not step.hosts]
        if len(late) == 1 and len(step.hosts) - len(step.new) > 1 and self._random.random() < 0.5:
            world.at(world.now + self._random_ms(2), self._lose_disk, step, late[0])
            return
        for peer in winner.cluster.nodes:
            world.network.partition(winner.name, peer)
        world.at(world.now + self._random_ms(2), self._reconnect, winner.name)
        for machine in late:
            world.at(world.now + self._random_ms(1), self._try_restart, step, machine.name, machine)

    def _reconnect(self, node: NodeId) -> None:
        network = self._world.network
        network.cuts = {link for link in network.cuts if node not in link}


def _leaves_running(machine: Machine) -> bool:
    is_stopping = machine.agent is not None and machine.agent.node.state.stopping
    return is_stopping or any(register.unattended for register in machine.disk.registers)
