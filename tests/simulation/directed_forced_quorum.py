"""Directed scenarios for `agent.core.authority.forced_quorum` and `agent.core.policy.planned.removal`."""

from dataclasses import replace

from agent.core.events import Event, RemovalReported, Tick
from agent.core.ids import NodeId
from agent.core.model import Cluster
from tests.simulated.machine import Agent, Machine
from tests.simulation.directed import (
    CANDIDATE,
    CLUSTER,
    GRANT_MS,
    LATENCY_MS,
    OWNER,
    SERVICE,
    VOTER,
    Schedule,
)
from tests.simulation.directed_voters import MembershipScenario

_SPEC = replace(CLUSTER.hierarchy(SERVICE), nodes=CLUSTER.nodes)
THREE_RUNNERS = replace(CLUSTER, witnesses=(), hierarchies=(_SPEC,))
MIRRORED = replace(
    THREE_RUNNERS, hierarchies=(replace(_SPEC, resources=(replace(_SPEC.resources[0], replicated=True),)),)
)


class ForcedScenario(MembershipScenario):
    """A membership scenario in which quorum is forced, and members send removal notices to former hosts."""

    def start(self, *names: NodeId) -> None:
        """Start agents. Before the first start, add the mirror if the hierarchy is replicated."""
        if self.cluster.hierarchy(SERVICE).replicated and not self.mirrors:
            self.replicate()
        super().start(*names)

    def step(self, machine: Machine, agent: Agent, event: Event) -> None:
        """Run one step. Each host that has removed this one, and can reach it, answers with a notice."""
        super().step(machine, agent, event)
        if agent.node.state.quorum.removal is not None or not isinstance(event, Tick):
            return
        for member in self.machines.values():
            count = member.cluster.replaced.count(machine.name)
            is_cut = (CLUSTER.paths[0].name, member.name, machine.name) in self.network.cuts
            if count and member.agent is not None and not member.recognizes(machine) and not is_cut:
                self.deliver_to(machine, agent, LATENCY_MS, self._notify, machine, agent, member.name, count)

    def _notify(self, machine: Machine, agent: Agent, peer: NodeId, count: int) -> None:
        self.step(machine, agent, RemovalReported(machine.clock(self.now), peer, count))

    def lose(self, *nodes: NodeId) -> None:
        """Power the nodes off, and reboot every survivor that self-fences as a result."""
        for node in nodes:
            self.power_off(node)
        self.run(2 * GRANT_MS)
        for node in self.cluster.nodes:
            if node not in nodes and not self.machines[node].powered:
                self.boot(node)
        self.run(2 * GRANT_MS)

    def without(self, *nodes: NodeId) -> Cluster:
        """Publish and return the configuration that `kage quorum force` derives for the lost `nodes`."""
        self.cluster = replace(self.remove_nodes(*nodes, mark="1"), forced=nodes)
        return self.cluster

    def force(self, *nodes: NodeId) -> None:
        """Restart every survivor without `nodes`, and run until any takeover has finished."""
        after = self.without(*nodes)
        for node in after.nodes:
            self.activate_when_allowed(node, after)
            self.run(GRANT_MS)
        self.run(8 * GRANT_MS)


def survivor_missed_writes() -> ForcedScenario:
    """Force quorum on a node that the lost majority dropped from the in-sync set without its knowledge."""
    scene = ForcedScenario(MIRRORED)
    for node in (OWNER, VOTER):
        scene.network.partition(CANDIDATE, node)
    scene.run(6 * GRANT_MS)
    assert CANDIDATE in scene.mirrors[SERVICE].stale
    assert CANDIDATE in scene.node(CANDIDATE).context.authority.register(SERVICE).in_sync
    scene.lose(OWNER, VOTER)
    scene.force(OWNER, VOTER)
    return scene


def lost_majority_returns() -> ForcedScenario:
    """Boot both lost nodes, which are a majority of their own voter list, while the survivor serves."""
    scene = ForcedScenario(THREE_RUNNERS)
    scene.lose(OWNER, VOTER)
    scene.force(OWNER, VOTER)
    assert scene.in_service(SERVICE) == [CANDIDATE]
    for node in (OWNER, VOTER):
        scene.boot(node)
    scene.run(12 * GRANT_MS)
    return scene


def running_majority_is_named() -> ForcedScenario:
    """Try to force quorum on a standby without two nodes that are running and reachable."""
    scene = ForcedScenario(THREE_RUNNERS)
    for node in (OWNER, VOTER):  # The notices are lost, so that only the check protects the owner.
        scene.network.cuts.add((CLUSTER.paths[0].name, CANDIDATE, node))
    scene.try_activate(CANDIDATE, scene.without(OWNER, VOTER))
    scene.run(8 * GRANT_MS)
    return scene


SCHEDULES: dict[str, Schedule] = {
    "forced_survivor_trusts_its_replica": survivor_missed_writes,
    "removal_notice_ignored": lost_majority_returns,
    "quorum_forced_despite_majority": running_majority_is_named,
}
