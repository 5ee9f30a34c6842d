"""A minimal model of a mirrored filesystem, which tracks the replicas that lack an acknowledged write.

The application writes wherever the filesystem is mounted, whether or not that node has authority. A write is
acknowledged when it has reached every leg. A leg that is unreachable, or is itself mounted, blocks the write
until the agent detaches it. The agent may do so only after a majority has committed the smaller in-sync set.
A replica that returns is resynced, attached as a leg, and then added to the in-sync set. `OwnershipChecker`
verifies that no node starts on a replica that lacks an acknowledged write.
"""

from typing import TYPE_CHECKING

from agent.core.authority.contract import AuthorityStatus
from agent.core.authority.quorum import QuorumBased
from agent.core.effects import DurableState
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import Register
from agent.core.model import Cluster
from tests.simulated.machine import Agent, Machine

if TYPE_CHECKING:
    from tests.simulated.world import World


class Mirror:
    """The simulated replicas of one hierarchy, and the application that writes to them."""

    def __init__(self, world: World, name: HierarchyId) -> None:
        self._world, self.name = world, name
        spec = world.cluster.hierarchy(name)
        self._nodes, self._mount = spec.nodes, spec.resources[0].tag
        self._tags = frozenset(resource.tag for resource in spec.resources)
        self.stale: set[NodeId] = set()  # The nodes whose replica lacks an acknowledged write.
        self.rolled_back: set[NodeId] = set()  # The restored replicas that no source has detached yet.
        self.keeps_legs_until = 0  # Until this time, the kit waits for stalled legs instead of dropping them.
        self._legs: dict[NodeId, set[NodeId]] = {}  # The attached legs, by source node.
        # The legs that the pending write has reached, by source node.
        self._pending_write: dict[NodeId, set[NodeId]] = {}

    def mount(self, machine: Machine) -> None:
        """Reset the host's legs when a restore starts. Writes resume only after the in-sync set is
        committed.
        """
        self._legs.pop(machine.name, None)
        self._pending_write.pop(machine.name, None)

    def roll_back(self, node: NodeId) -> None:
        """Restore a replica to an earlier state. A source must detach and resync it before the next write."""
        self.stale.add(node)
        self.rolled_back.add(node)

    def run_cycle(self) -> None:
        """Write once on every host that has the filesystem mounted, and let its agent update the legs.

        The method reschedules itself every half `dead_after`.
        """
        world = self._world
        for machine in world.machines.values():
            if machine.powered and self._mount in machine.working and machine.asleep_until <= world.now:
                self._write(machine)
                if machine.agent is not None and world.resumes_at(machine, machine.agent) <= world.now:
                    self._update_legs(machine, machine.agent)
        world.at(world.now + world.grant_ms // 2, self.run_cycle)

    def _write(self, machine: Machine) -> None:
        if (legs := self._legs.get(machine.name)) is None:
            return
        written_to = self._pending_write.setdefault(machine.name, set())
        written_to |= {leg for leg in legs if self._accepts_write(machine, leg)}
        if written_to >= legs:
            self.stale |= set(self._nodes) - written_to
            self._world.counts["writes acknowledged"] += 1
            del self._pending_write[machine.name]

    def _update_legs(self, machine: Machine, agent: Agent) -> None:
        """Update the legs and the in-sync set as the owner's mirror kit would.

        Detach unreachable legs that the committed register no longer lists, resync replicas that have
        returned, and report the reachable legs as the new in-sync set.
        """
        world, authority = self._world, agent.node.context.authority
        assert isinstance(authority, QuorumBased)
        held = authority.status(self.name, machine.clock(world.now)) is AuthorityStatus.HELD
        if not held or agent.node.state.stopping or not authority.is_committed(self.name):
            return
        in_sync = authority.register(self.name).in_sync
        legs = self._legs.setdefault(machine.name, set(in_sync))
        legs -= {leg for leg in legs - set(in_sync) if not self._accepts_write(machine, leg)}
        self.rolled_back &= legs
        for returned in [
            node for node in self._nodes if node not in legs and self._accepts_write(machine, node)
        ]:
            self.stale -= {returned} - ({returned} if machine.name in self.stale else set())
            world.counts["replicas copied"] += 1
            legs.add(returned)
        listed = tuple(node for node in self._nodes if node in legs and self._accepts_write(machine, node))
        if listed != in_sync and world.now >= self.keeps_legs_until:
            world.counts["replicas dropped"] += len(listed) < len(in_sync)
            world.report_in_sync_set(machine, agent, self.name, listed)

    def _accepts_write(self, machine: Machine, leg: NodeId) -> bool:
        """Return whether a write from `machine` reaches the replica on `leg`. A mounted replica rejects
        it.
        """
        world, me = self._world, machine.name
        if leg == me:
            return True
        if leg in self.rolled_back:
            return False
        other, cuts = world.machines[leg], world.network.cuts
        if not other.powered or other.asleep_until > world.now or other.runs(self._tags):
            return False
        paths = (path.name for path in world.cluster.paths)
        return any((p, me, leg) not in cuts and (p, leg, me) not in cuts for p in paths)


def all_in_sync(cluster: Cluster) -> DurableState:
    """Return an initial durable state in which every replica of every hierarchy is in sync."""
    registers = (Register(hierarchy=spec.name, in_sync=spec.nodes) for spec in cluster.hierarchies)
    return DurableState(registers=tuple(registers))
