"""Runs a `kage plan` simulation until the cluster is stable, and reports the outcome for each hierarchy."""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass, replace

from agent.core.enums import Phase
from agent.core.ids import HierarchyId, NodeId
from agent.core.model import Cluster, Hierarchy
from agent.core.policy.explanation import explain
from agent.plan.incidents import ConfigReplaced, Incident, ResourceFailed
from agent.plan.simulation import Rehearsal, SimulatedNode

# A simulation without new notices ends after this multiple of `Cluster.runs_ms`, plus configured waits.
PATIENCE = 5


@dataclass(kw_only=True)
class Course:
    """The simulated outcome for one hierarchy: its node before and after the incident, and its downtime."""

    hierarchy: Hierarchy
    before: NodeId | None  # the node on which it was in service before the incident
    after: NodeId | None = None
    out_ms: int = 0  # total time out of service since the simulation started
    why_not: str = ""  # why it is in service on no node at the end


def follow(rehearsal: Rehearsal, incident: Incident, asked: NodeId) -> Generator[None, None, list[Course]]:
    """Simulate an incident until the cluster is stable, and return the outcome for each hierarchy.

    This generator yields after each event, so that the caller can let other work run. An operator's command
    is delivered to node `receiver`.
    """
    cluster = rehearsal.nodes[asked].node.state.cluster
    outcomes = [
        Course(hierarchy=spec, before=_serves(rehearsal, spec)) for spec in _concerned(cluster, incident)
    ]
    for outcome in outcomes:
        outcome.after = outcome.before
    idle_timeout_ms = (
        PATIENCE * cluster.runs_ms
        + cluster.alone_ms
        + max((spec.confirm.within_ms for spec in cluster.hierarchies if spec.confirm is not None), default=0)
    )
    min_duration_ms, elapsed_ms = _noticed_within_ms(cluster, incident), 0
    rehearsal.begin(incident, asked)
    for _ in rehearsal.play():
        for outcome in outcomes:
            outcome.out_ms += rehearsal.now - elapsed_ms if outcome.after is None else 0
            outcome.after = _serves(rehearsal, outcome.hierarchy)
        elapsed_ms = rehearsal.now
        if (
            elapsed_ms >= min_duration_ms
            and not rehearsal.behind
            and all(_is_settled(rehearsal, outcome) for outcome in outcomes)
        ):
            break
        if elapsed_ms > max(rehearsal.news_at, min_duration_ms) + idle_timeout_ms and not rehearsal.is_busy:
            break
        yield
    for outcome in outcomes:
        if outcome.after is None:
            outcome.why_not = _why_nowhere(rehearsal, outcome.hierarchy.name)
    return outcomes


def _concerned(cluster: Cluster, incident: Incident) -> list[Hierarchy]:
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


def _serves(rehearsal: Rehearsal, hierarchy: Hierarchy) -> NodeId | None:
    """Return the node on which every resource of the hierarchy works, or None if there is none.

    An owner whose agent is stopped cannot be queried, and is assumed to be serving its unattended hierarchy.
    """
    tags = {resource.tag for resource in hierarchy.resources}
    for name, simulated in (rehearsal.nodes | rehearsal.left).items():
        if tags <= simulated.working:
            return name
    for simulated in _having(rehearsal, hierarchy.name).values():
        register = simulated.node.parts.authority.register(hierarchy.name)
        if register.unattended and register.owner not in {None, *rehearsal.nodes}:
            return register.owner
    return None


def _having(rehearsal: Rehearsal, name: HierarchyId) -> dict[NodeId, SimulatedNode]:
    """Return the simulated nodes whose active configuration contains the hierarchy."""
    return {
        node: simulated
        for node, simulated in rehearsal.nodes.items()
        if name in simulated.node.parts.machines
    }


def _is_settled(rehearsal: Rehearsal, course: Course) -> bool:
    """Return whether the hierarchy is stable: running on one node only, or held out of service."""
    name, phases = course.hierarchy.name, dict[NodeId, Phase]()
    nodes = _having(rehearsal, name)
    for node, simulated in nodes.items():
        machine = simulated.node.parts.machines[name]
        if machine.life.leaving is not None or machine.life.trouble is not None:
            return False
        phases[node] = machine.phase
    others = {phase for node, phase in phases.items() if node != course.after}
    if not others <= {Phase.STOPPED}:
        return False
    if course.after is not None:
        return phases.get(course.after, Phase.RUNNING) is Phase.RUNNING
    return any(simulated.node.parts.authority.register(name).held for simulated in nodes.values())


def _noticed_within_ms(cluster: Cluster, incident: Incident) -> int:
    """Return the minimum time to simulate, because the cluster may not react to the incident before then."""
    if isinstance(incident, ConfigReplaced):  # A new priority order can trigger an automatic switchback.
        return 2 * cluster.runs_ms + max(
            (spec.switchback_after_ms for spec in incident.cluster.hierarchies), default=0
        )
    if not isinstance(incident, ResourceFailed):
        return 2 * cluster.runs_ms
    resources = (resource for spec in cluster.hierarchies for resource in spec.resources)
    return max(resource.check_interval_ms for resource in resources if resource.tag == incident.tag)


def _why_nowhere(rehearsal: Rehearsal, name: HierarchyId) -> str:
    """Return each node's explanation of why it does not run the hierarchy, joined into one line."""
    reasons = {
        node: explain(simulated.node.parts, name, simulated.clock(rehearsal.now)).text
        for node, simulated in _having(rehearsal, name).items()
        if node in simulated.node.parts.machines[name].spec.nodes
    }
    return (
        "; ".join(f"{node}: {reason}" for node, reason in reasons.items())
        or "no remaining node is configured to run the hierarchy"
    )
