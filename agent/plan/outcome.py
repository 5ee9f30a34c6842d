"""Runs a `kage plan` simulation until the cluster is stable, and reports the outcome for each hierarchy."""

from collections import deque
from collections.abc import Generator, Sequence
from dataclasses import dataclass, replace

from agent.core.enums import Phase
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.model import Cluster, Hierarchy
from agent.core.policy.ownership.explanation import explain
from agent.core.policy.vote_count import count_votes
from agent.plan.incidents import ConfigReplaced, Incident, ResourceFailed
from agent.plan.simulation import ClusterSimulation, SimulatedNode

# A simulation without new notices ends after this multiple of `Cluster.runs_ms`, plus configured waits.
IDLE_LEASE_PERIODS = 5


@dataclass(kw_only=True)
class HierarchyOutcome:
    """The simulated outcome for one hierarchy: its node before and after the incident, and its downtime."""

    hierarchy: Hierarchy
    before: NodeId | None  # the node on which it was in service before the incident
    after: NodeId | None = None
    downtime_ms: int = 0  # total time out of service since the simulation started
    outage_reason: str = ""  # why it is in service on no node at the end


class _OutcomeTracker:
    """Keeps the outcomes current, without evaluating every hierarchy after every simulated event."""

    def __init__(self, simulation: ClusterSimulation, outcomes: Sequence[HierarchyOutcome]) -> None:
        self._simulation = simulation
        self._outcomes = deque(outcomes)  # The first is the one that was last found to be unsettled.
        self._by_tag = {item.tag: outcome for outcome in outcomes for item in outcome.hierarchy.resources}
        self._refreshed_ms = dict[HierarchyId, int]()
        self._working = dict[NodeId, set[Tag]]()  # The nodes' working resources at the last update.
        for outcome in outcomes:
            outcome.after = outcome.before

    def update(self) -> None:
        """Refresh the outcomes that the last event may have changed."""
        nodes = self._simulation.nodes | self._simulation.stopped_nodes
        if list(nodes) != list(self._working):
            self._working = {name: set(simulated.working) for name, simulated in nodes.items()}
            for outcome in self._outcomes:
                self.refresh(outcome)
        for name, simulated in nodes.items():
            if simulated.working != self._working[name]:
                for tag in (simulated.working ^ self._working[name]) & self._by_tag.keys():
                    self.refresh(self._by_tag[tag])
                self._working[name] = set(simulated.working)

    def refresh(self, outcome: HierarchyOutcome) -> None:
        """Add the downtime since the outcome's last refresh, and find the node that serves it."""
        name, now = outcome.hierarchy.name, self._simulation.now
        if outcome.after is None:
            outcome.downtime_ms += now - self._refreshed_ms.get(name, 0)
        self._refreshed_ms[name] = now
        outcome.after = _serving_node(self._simulation, outcome.hierarchy)

    def is_settled(self) -> bool:
        """Return whether every hierarchy is stable."""
        for _ in range(len(self._outcomes)):
            if not _is_settled(self._simulation, self._outcomes[0]):
                return False
            self._outcomes.rotate(-1)
        return True


def simulate_incident(
    simulation: ClusterSimulation, incident: Incident, receiver: NodeId
) -> Generator[None, None, list[HierarchyOutcome]]:
    """Simulate an incident until the cluster is stable, and return the outcome for each hierarchy.

    This generator yields after each event, so that the caller can let other work run. An operator's command
    is delivered to node `receiver`.
    """
    cluster = simulation.nodes[receiver].node.state.cluster
    outcomes = [
        HierarchyOutcome(hierarchy=spec, before=_serving_node(simulation, spec))
        for spec in _observed_hierarchies(cluster, incident)
    ]
    tracker = _OutcomeTracker(simulation, outcomes)
    idle_timeout_ms = (
        IDLE_LEASE_PERIODS * cluster.runs_ms
        + cluster.alone_ms
        + max((spec.confirm.within_ms for spec in cluster.hierarchies if spec.confirm is not None), default=0)
    )
    min_duration_ms = _detection_time_ms(cluster, incident)
    simulation.inject(incident, receiver)
    for _ in simulation.run_events():
        tracker.update()
        elapsed_ms = simulation.now
        if (
            elapsed_ms >= simulation.last_shutdown_at + min_duration_ms
            and not simulation.awaiting_config
            and not simulation.shutting_down
            and tracker.is_settled()
        ):
            break
        if (
            elapsed_ms > max(simulation.last_progress_at, min_duration_ms) + idle_timeout_ms
            and not simulation.is_busy
            and not simulation.shutting_down
        ):
            break
        yield
    for outcome in outcomes:
        tracker.refresh(outcome)  # The loop does not run if the incident has removed the last node.
        if outcome.after is None:
            outcome.outage_reason = _explain_outage(simulation, outcome.hierarchy.name)
    return outcomes


def _observed_hierarchies(cluster: Cluster, incident: Incident) -> list[Hierarchy]:
    """Return the hierarchies to observe, each with the resources whose absence counts as downtime.

    For a configuration change, these are the resources that exist both before and after the change.
    """
    if not isinstance(incident, ConfigReplaced):
        return list(cluster.hierarchies)
    before = {spec.name: {resource.tag for resource in spec.resources} for spec in cluster.hierarchies}
    observed = list[Hierarchy]()
    for spec in incident.cluster.hierarchies:
        retained = tuple(resource for resource in spec.resources if resource.tag in before.get(spec.name, ()))
        observed.append(replace(spec, resources=retained) if retained else spec)
    return observed


def _serving_node(simulation: ClusterSimulation, hierarchy: Hierarchy) -> NodeId | None:
    """Return the node on which every resource of the hierarchy works, or None if there is none.

    An owner whose agent is stopped cannot be queried, and is assumed to be serving its unattended hierarchy.
    """
    tags = {resource.tag for resource in hierarchy.resources}
    for name, simulated in (simulation.nodes | simulation.stopped_nodes).items():
        if tags <= simulated.working:
            return name
    return simulation.unattended_owners.get(hierarchy.name)


def _nodes_with(simulation: ClusterSimulation, name: HierarchyId) -> dict[NodeId, SimulatedNode]:
    """Return the simulated nodes whose active configuration contains the hierarchy."""
    return {
        node: simulated
        for node, simulated in simulation.nodes.items()
        if name in simulated.node.context.machines
    }


def _is_settled(simulation: ClusterSimulation, outcome: HierarchyOutcome) -> bool:
    """Return whether the hierarchy is stable: running on one node only, or held out of service."""
    name, phases = outcome.hierarchy.name, dict[NodeId, Phase]()
    nodes = _nodes_with(simulation, name)
    for node, simulated in nodes.items():
        machine = simulated.node.context.machines[name]
        if machine.state.leaving is not None or machine.state.trouble is not None:
            return False
        phases[node] = machine.phase
    others = {phase for node, phase in phases.items() if node != outcome.after}
    if not others <= {Phase.STOPPED}:
        return False
    if (owner := nodes.get(outcome.after or NodeId(""))) is not None and _is_running_out(
        simulation, owner, name
    ):
        return False
    if outcome.after is not None:
        return phases.get(outcome.after, Phase.RUNNING) is Phase.RUNNING
    return any(simulated.node.context.authority.register(name).held for simulated in nodes.values())


def _is_running_out(simulation: ClusterSimulation, owner: SimulatedNode, name: HierarchyId) -> bool:
    """Return whether the owner depends on a lease that too few votes remain to renew."""
    context = owner.node.context
    return (
        context.needs_lease(name)
        and not count_votes(context, owner.clock(simulation.now), hierarchy=name).has_quorum
    )


def _detection_time_ms(cluster: Cluster, incident: Incident) -> int:
    """Return the minimum time to simulate, because the cluster may not react to the incident before then."""
    if isinstance(incident, ConfigReplaced):  # A new priority order can trigger an automatic switchback.
        return 2 * cluster.runs_ms + max(
            (spec.switchback_after_ms for spec in incident.cluster.hierarchies), default=0
        )
    if not isinstance(incident, ResourceFailed):
        return 2 * cluster.runs_ms
    resources = (resource for spec in cluster.hierarchies for resource in spec.resources)
    return max(resource.check_interval_ms for resource in resources if resource.tag == incident.tag)


def _explain_outage(simulation: ClusterSimulation, name: HierarchyId) -> str:
    """Return each node's explanation of why it does not run the hierarchy, joined into one line."""
    reasons = {
        node: explain(simulated.node.context, name, simulated.clock(simulation.now)).text
        for node, simulated in _nodes_with(simulation, name).items()
        if node in simulated.node.context.machines[name].spec.nodes
    }
    return (
        "; ".join(f"{node}: {reason}" for node, reason in reasons.items())
        or "none of the nodes that are configured to run the hierarchy would be running"
    )
