"""Random mirrored clusters that record generations, and whose data volumes are restored from snapshots.

A restored replica counts as stale, so the usual checks show that no node starts on it, and that the cluster
regains its redundancy. The simulated kits refuse no start, which leaves that decision to the core.
"""

from dataclasses import replace
from itertools import count
from random import Random

from agent.core.enums import Holds
from agent.core.events import CopyFound, GenerationWritten
from agent.core.ids import NodeId
from agent.core.messages import Generation, ReplicaReport
from agent.core.policy.replicas import generations
from agent.core.protocol_version import CURRENT_VERSION
from tests.simulated.machine import Agent, Machine
from tests.simulated.mirror import Mirror
from tests.simulated.world import World
from tests.simulation import faults, options, run
from tests.simulation.mutations import Patch, mutant

MUTANT_NAMES = ("restored_disk_counts_as_in_sync",)
_PRELUDE = 12  # In units of `dead_after`: the time before the other faults, in which a first record is made.


@mutant
def restored_disk_counts_as_in_sync() -> list[Patch]:
    """Ignore a kit's report that its disk lacks the recorded generation."""
    return [(generations, "_is_outdated", lambda context, name, report: False)]


class RestoredDisks:
    """The generations of one mirror, its kits' reports on their disks, and an operator who restores them."""

    def __init__(self, world: World, mirror: Mirror, random: Random) -> None:
        self._world = world
        self._mirror = mirror
        self._random = random
        self._spec = world.cluster.hierarchy(mirror.name)
        self._tag = self._spec.replicated[0]
        self._restored = set[NodeId]()  # The nodes whose restored disks have not been resynced yet.
        # A real kit reads its disk before each start, and a notice precedes that start.
        world.listeners.append(lambda machine, notice: world.at(world.now, self._report_disks))

    def run_cycle(self, faults_end_at: int) -> None:
        """Report the disks, possibly record a generation or restore a disk, and schedule the next cycle."""
        world = self._world
        world.at(world.now + self._random.randint(1, world.grant_ms), self.run_cycle, faults_end_at)
        self._report_disks()
        if world.now >= faults_end_at:  # The final checks need equal registers, with no record in transit.
            return
        roll = self._random.random()
        if roll < 0.4:
            self._restore(self._random.choice(self._spec.nodes))
        elif roll > 0.7:
            self._record_generation()

    def _running_agents(self) -> list[tuple[Machine, Agent]]:
        world = self._world
        return [
            (machine, machine.agent)
            for machine in map(world.machines.__getitem__, self._spec.nodes)
            if machine.agent is not None and world.resumes_at(machine, machine.agent) <= world.now
        ]

    def _report_disks(self) -> None:
        self._restored &= self._mirror.stale
        for machine, agent in self._running_agents():
            report = ReplicaReport(tag=self._tag, holds=Holds.WHOLE, behind=machine.name in self._restored)
            if agent.node.state.hierarchies[self._spec.name].copies.get(self._tag) != report:
                event = CopyFound(machine.clock(self._world.now), self._spec.name, report)
                self._world.step(machine, agent, event)

    def _record_generation(self) -> None:
        if self._mirror.rolled_back:  # The source writes no generation while it waits for a leg.
            return
        nodes = tuple(node for node in self._spec.nodes if node not in self._mirror.stale)
        generation = Generation(tag=self._tag, origin="", number=self._world.now, nodes=nodes)
        for machine, agent in self._running_agents():
            if self._tag in machine.occupied:
                self._world.counts["generations offered"] += 1
                event = GenerationWritten(machine.clock(self._world.now), self._spec.name, generation)
                self._world.step(machine, agent, event)

    def _restore(self, node: NodeId) -> None:
        """Reboot a host on an old disk, if every voter has the evidence and a current replica remains."""
        world = self._world
        stored = {
            register
            for machine in world.machines.values()
            for register in machine.disk.registers
            if register.hierarchy == self._spec.name
        }
        register = stored.pop()
        if stored or generations.find_generation(register, self._tag, node) is None:
            return
        if not set(register.in_sync) - self._mirror.stale - {node}:
            return
        world.counts["disks restored"] += 1
        world.power_off(node)
        self._restored.add(node)
        self._mirror.roll_back(node)
        world.at(world.now + self._random.randrange(2 * world.grant_ms), world.boot, node)


def run_seed(seed: int, scale: int) -> World:
    """Run the seed's cluster through random faults and restores."""
    candidates = (options.generate(number, scale=scale) for number in count(101 * seed))
    drawn = next(chosen for chosen in candidates if chosen.mirrored)
    drawn = replace(drawn, protocol_versions=(CURRENT_VERSION,))  # An older agent deletes the records.
    schedule = [replace(fault, at=fault.at + _PRELUDE * drawn.grant_ms) for fault in faults.generate(drawn)]
    random = Random(seed)
    with options.scaled(drawn.scale):
        world = run.create_world(drawn)
        for mirror in world.mirrors.values():
            RestoredDisks(world, mirror, random).run_cycle(schedule[-1].at)
        return run.run_to_end(world, faults.FaultInjector(world), drawn, schedule)


def find_violation(seed: int, scale: int) -> AssertionError | None:
    """Run a seed, and return the violation that it raises, or None."""
    try:
        run_seed(seed, scale)
    except AssertionError as error:
        return error
    return None
