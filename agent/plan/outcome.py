"""What becomes of each hierarchy in a rehearsal, until nothing changes any more."""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass, replace

from agent.core.enums import Phase
from agent.core.ids import HierarchyId, NodeId
from agent.core.model import Cluster, Hierarchy
from agent.core.policy.explanation import explain
from agent.plan.incidents import ConfigReplaced, Incident, ResourceFailed
from agent.plan.simulation import Rehearsal, SimulatedNode

PATIENCE = 5  # times `runs_ms`, without news


@dataclass(kw_only=True)
class Course:
    """Of one hierarchy."""

    hierarchy: Hierarchy
    before: NodeId | None  # where it was in service
    after: NodeId | None = None
    out_ms: int = 0  # how long it wasn't in service, from the beginning on
    why_not: str = ""  # why it is in service nowhere in the end


def follow(rehearsal: Rehearsal, incident: Incident, asked: NodeId) -> Generator[None, None, list[Course]]:
    """Have it happen, and see what comes of it; yields after each event."""
    cluster = rehearsal.nodes[asked].node.state.cluster
    courses = [
        Course(hierarchy=each, before=_serves(rehearsal, each)) for each in _concerned(cluster, incident)
    ]
    for each in courses:
        each.after = each.before
    patience_ms = (
        PATIENCE * cluster.runs_ms
        + cluster.alone_ms
        + max((each.confirm.within_ms for each in cluster.hierarchies if each.confirm is not None), default=0)
    )
    least_ms, then = _noticed_within_ms(cluster, incident), 0
    rehearsal.begin(incident, asked)
    for _ in rehearsal.play():
        for each in courses:
            each.out_ms += rehearsal.now - then if each.after is None else 0
            each.after = _serves(rehearsal, each.hierarchy)
        then = rehearsal.now
        if (
            then >= least_ms
            and not rehearsal.behind
            and all(_is_settled(rehearsal, each) for each in courses)
        ):
            break
        if then > max(rehearsal.news_at, least_ms) + patience_ms and not rehearsal.is_busy:
            break
        yield
    for each in courses:
        if each.after is None:
            each.why_not = _why_nowhere(rehearsal, each.hierarchy.name)
    return courses


def _concerned(cluster: Cluster, incident: Incident) -> list[Hierarchy]:
    """With the resources that clients miss while they don't run: those that stay."""
    if not isinstance(incident, ConfigReplaced):
        return list(cluster.hierarchies)
    before = {each.name: {one.tag for one in each.resources} for each in cluster.hierarchies}
    found = list[Hierarchy]()
    for each in incident.cluster.hierarchies:
        stay = tuple(one for one in each.resources if one.tag in before.get(each.name, ()))
        found.append(replace(each, resources=stay) if stay else each)
    return found


def _serves(rehearsal: Rehearsal, hierarchy: Hierarchy) -> NodeId | None:
    """Where all of it works; or an owner whose agent was stopped, and which nobody can ask."""
    tags = {each.tag for each in hierarchy.resources}
    for name, each in (rehearsal.nodes | rehearsal.left).items():
        if tags <= each.working:
            return name
    for each in _having(rehearsal, hierarchy.name).values():
        register = each.node.parts.authority.register(hierarchy.name)
        if register.unattended and register.owner not in {None, *rehearsal.nodes}:
            return register.owner
    return None


def _having(rehearsal: Rehearsal, name: HierarchyId) -> dict[NodeId, SimulatedNode]:
    """The nodes whose configuration has it: one may lack what another has got already."""
    return {node: each for node, each in rehearsal.nodes.items() if name in each.node.parts.machines}


def _is_settled(rehearsal: Rehearsal, course: Course) -> bool:
    """Is it where it shall be, or held out of service?"""
    name, machines = course.hierarchy.name, dict[NodeId, Phase]()
    having = _having(rehearsal, name)
    for node, each in having.items():
        machine = each.node.parts.machines[name]
        if machine.life.leaving is not None or machine.life.trouble is not None:
            return False
        machines[node] = machine.phase
    others = {phase for node, phase in machines.items() if node != course.after}
    if not others <= {Phase.STOPPED}:
        return False
    if course.after is not None:
        return machines.get(course.after, Phase.RUNNING) is Phase.RUNNING
    return any(each.node.parts.authority.register(name).held for each in having.values())


def _noticed_within_ms(cluster: Cluster, incident: Incident) -> int:
    """How long it may go on as if nothing had happened."""
    if isinstance(incident, ConfigReplaced):  # another order of nodes moves what returns by itself
        return 2 * cluster.runs_ms + max(
            (each.switchback_after_ms for each in incident.cluster.hierarchies), default=0
        )
    if not isinstance(incident, ResourceFailed):
        return 2 * cluster.runs_ms
    resources = (each for spec in cluster.hierarchies for each in spec.resources)
    return max(each.check_interval_ms for each in resources if each.tag == incident.tag)


def _why_nowhere(rehearsal: Rehearsal, name: HierarchyId) -> str:
    """Every node's own reason."""
    told = {
        node: explain(each.node.parts, name, each.clock(rehearsal.now)).text
        for node, each in _having(rehearsal, name).items()
        if node in each.node.parts.machines[name].spec.nodes
    }
    return "; ".join(f"{node}: {why}" for node, why in told.items()) or "no node is left that may run it"
