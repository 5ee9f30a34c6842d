"""Translates the service state and the health problems into how long each subject may stay as it is."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

from agent.api.analysis import service_state as service
from agent.api.analysis.health import DOWN, UNKNOWN, compute_health
from agent.api.analysis.lookup import find_hierarchy, stopped_resources
from agent.api.analysis.verdict import REACHABLE, with_verdicts
from agent.api.reports import HierarchyView, Problem, StatusReport
from agent.api.reports.evidence import Evidence
from agent.core.phrases import Phrase, message
from agent.notify.incident import Announcement, Subject, Topic
from agent.pools.reports import PoolShown

FAILURE_GRACE_S = 2.0  # lets the reports and events of one change arrive
BACKEND_GRACE_S = 15.0  # lets a load balancer check backends that have just started
DOUBT_GRACE_S = 30.0
OVERRUN_S = 600.0  # the time that planned work may take


class State(Enum):
    """The condition of a subject, as far as it matters for an incident."""

    OK = auto()
    OFF = auto()  # An operator has chosen this state, for any length of time.
    PENDING = auto()  # This node lacks the evidence to open or to resolve an incident.
    PLANNED = auto()
    UNEXPLAINED = auto()  # The reports show neither a failure nor planned work.
    FAILED = auto()


class Observation(NamedTuple):
    """The current state of one subject."""

    state: State
    why: Phrase = message("incident-not-running")
    nodes: Sequence[str] = ()  # the nodes that provide the subject if it is OK, and otherwise those at fault
    grace_s: float = DOUBT_GRACE_S  # the time after which a failed or unexplained state is an incident
    is_certain: bool = True


REMOVED = Observation(State.OFF, message("incident-removed"))
_STOPPED = Observation(State.OFF, message("incident-stopped"))
_IN_MAINTENANCE = Observation(State.OFF, message("incident-maintenance"))
_PENDING = Observation(State.PENDING)


def observe(status: StatusReport, evidence: Evidence) -> dict[Subject, Observation]:
    """Return the state of every subject."""
    problems = compute_health(with_verdicts(status), evidence).problems
    shown = {pool.name: pool for pool in evidence.pools}
    pools = {name: _observe_pool(shown.get(name), problems) for name in status.pools}
    found = {Subject(name, Topic.OUTAGE): observation for name, observation in pools.items()}
    # A managed pool without instances has its own incident, which its load balancer does not repeat.
    idle = [name for name, seen in pools.items() if seen.state not in (State.OK, State.PENDING)]
    problems = [problem for problem in problems if problem.values.get("pool") not in idle]
    for hierarchy in status.hierarchies:
        if service.service_state(status, hierarchy) == service.SERVING:
            outage, standby = (
                _observe_serving(status.node, hierarchy, problems, evidence),
                _observe_standby(status, hierarchy),
            )
        else:
            outage = _observe_interruption(status, hierarchy)
            standby = outage if outage.state is State.OFF else _PENDING
        found[Subject(hierarchy.name, Topic.OUTAGE)] = outage
        found[Subject(hierarchy.name, Topic.STANDBY)] = standby
    return found


def observe_unprobed(status: StatusReport, opening: Announcement) -> Observation | None:
    """Return the state of a hierarchy that may seem well only because its failed client path is not probed.

    Return None if the incident of `opening` has another cause, or if the probe is not suspended.
    """
    hierarchy = find_hierarchy(status, opening.service)
    if hierarchy is None or opening.why.get("id") != "incident-no-answer":
        return None
    if hierarchy.maintenance is not None:
        return _IN_MAINTENANCE
    paths = [path for path in hierarchy.client_paths if path.address == opening.why.get("where")]
    if not paths and stopped_resources(hierarchy):
        return _STOPPED
    prober = next((node for node in status.nodes if node.name == opening.why.get("node")), None)
    if prober is None or prober.name == opening.owner or hierarchy.owner != opening.owner:
        return None
    is_away = prober.standing not in REACHABLE or prober.maintenance is not None
    answers_standby = any(path.state == "ok" and path.node != hierarchy.owner for path in paths)
    return _PENDING if is_away and not answers_standby else None


def is_kept_down(status: StatusReport, subject: Subject) -> bool:
    """Return whether maintenance keeps a hierarchy from starting, although no operator has stopped it."""
    hierarchy = find_hierarchy(status, subject.service)
    if subject.topic is not Topic.OUTAGE or hierarchy is None or hierarchy.maintenance is None:
        return False
    owner = hierarchy.nodes.get(hierarchy.owner or "")
    is_started = owner is not None and owner.phase == "running"
    return not (is_started or hierarchy.held or hierarchy.maintenance.stops)


def describe_failure(tag: str, node: str, why: str) -> Phrase:
    """Return the cause of an incident in which a resource has failed."""
    failure = message("incident-resource-failed", tag=tag, node=node)
    return message("about", what=failure, why=why) if why else failure


def describe_condition(node: str, kind: str, text: str) -> Phrase:
    """Return the cause of an incident that a condition reports, in a phrase that 0.4.0 can also render."""
    return Phrase({**message("clauses", clauses=[text]), "condition": kind, "node": node})


def _observe_serving(
    me: str, hierarchy: HierarchyView, problems: Sequence[Problem], evidence: Evidence
) -> Observation:
    """Return the state of a hierarchy whose resources run, but whose load balancer may lack backends."""
    owner = [hierarchy.owner or ""]
    own = {problem.id: problem for problem in problems if problem.service == hierarchy.name}
    if (empty := own.get("no-backends")) is not None:
        if hierarchy.maintenance is not None:
            return _IN_MAINTENANCE
        pools = (pool for report in evidence.balancers for pool in report.nodes.values())
        states = {
            backend.state for pool in pools if pool.pool == empty.values["pool"] for backend in pool.members
        }
        state = State.PLANNED if states and "down" not in states else State.FAILED  # All may be drained.
        why = message("incident-no-backends", pool=empty.values["pool"])
        return Observation(state, why, grace_s=BACKEND_GRACE_S)
    for problem in problems:
        if (
            problem.service == hierarchy.name
            and (view := problem.condition)
            and problem.state in (DOWN, UNKNOWN)
        ):
            if view.kind == "writes-stalled" and hierarchy.maintenance is not None:
                return _IN_MAINTENANCE
            if view.node != me:
                return _PENDING  # Only the node that has a condition opens its incident.
            why = describe_condition(me, view.kind, view.text)
            if problem.state == DOWN:
                return Observation(State.FAILED, why, owner, FAILURE_GRACE_S)
            return Observation(State.UNEXPLAINED, why, is_certain=False)
    if "backends-unknown" in own or any(path.state == "pending" for path in hierarchy.client_paths):
        return _PENDING
    return Observation(State.OK, nodes=owner)


def _observe_interruption(status: StatusReport, hierarchy: HierarchyView) -> Observation:
    """Return the state of a hierarchy that is not known to serve its clients."""
    if status.may_be_clone:
        return _PENDING  # The grace periods start when the host has an address again.
    is_planned, owner = service.is_planned(status, hierarchy), hierarchy.owner
    if hierarchy.held or hierarchy.term == 0:
        return _STOPPED
    if is_planned and hierarchy.maintenance is not None:
        return _IN_MAINTENANCE
    if owner is None:
        seen = Observation(State.UNEXPLAINED)
    elif owner not in hierarchy.nodes or hierarchy.nodes[owner].phase == "unknown":
        seen = _observe_silent_owner(status, hierarchy, owner)
    elif service.list_withheld(status, hierarchy):  # systemd may be about to repeat the command.
        refusals = [record.refusal for record in status.operations if record.hierarchy == hierarchy.name]
        seen = Observation(State.UNEXPLAINED, message("clauses", clauses=refusals))
    else:
        seen = _observe_owner(hierarchy, owner)
    return seen._replace(state=State.PLANNED) if is_planned else seen


def _observe_owner(hierarchy: HierarchyView, owner: str) -> Observation:
    """Return the state of a hierarchy that does not serve its clients although its owner is reachable."""
    phase = hierarchy.nodes[owner].phase
    if phase == "probing":
        return Observation(State.PLANNED, message("incident-probing", node=owner), is_certain=False)
    failed = service.failed_on(hierarchy, owner)
    causes = [
        describe_failure(resource.tag, owner, resource.nodes[owner].why)
        for resource in reversed(hierarchy.resources)
        if resource.tag in failed and service.interrupts_service(hierarchy.resources, failed)
    ]
    causes += [
        message("incident-no-answer", where=path.address, node=path.node)
        for path in hierarchy.client_paths
        if path.state == "failed"
    ]
    if causes:
        return Observation(State.FAILED, causes[0], [owner], FAILURE_GRACE_S)
    if untested := [path for path in hierarchy.client_paths if path.state == "unknown"]:
        why = message("incident-cannot-probe", where=untested[0].address, node=untested[0].node)
        return Observation(State.UNEXPLAINED, why, is_certain=False)
    why = message("incident-stopping" if phase in {"stopping", "stuck"} else "incident-starting", node=owner)
    return Observation(State.UNEXPLAINED, why)


def _observe_silent_owner(status: StatusReport, hierarchy: HierarchyView, owner: str) -> Observation:
    """Return the state of a hierarchy whose owner may be dead, or may be serving beyond a partition."""
    standing = next((node.standing for node in status.nodes if node.name == owner), "lost")
    waits = [view.waits for view in hierarchy.nodes.values() if view.waits is not None]
    if any(wait.lack == "arbiter_bound" for wait in waits):
        return _PENDING  # The owner renews its lease, or the lease is about to expire.
    why, grace_s = _describe_absence(owner, standing), DOUBT_GRACE_S
    if any(wait.reason == "confirming" for wait in waits):
        why, grace_s = message("incident-confirming", why=why, name=hierarchy.name), FAILURE_GRACE_S
    state = State.FAILED if standing == "lost" else State.UNEXPLAINED
    return Observation(state, why, [owner], grace_s, is_certain=False)


def _observe_standby(status: StatusReport, hierarchy: HierarchyView) -> Observation:
    """Return whether a hierarchy that serves its clients has a standby, or why it has none."""
    if ready := service.standbys(status, hierarchy):
        return Observation(State.OK, nodes=ready)
    others = {name: view for name, view in hierarchy.nodes.items() if name != hierarchy.owner}
    if not others:
        return Observation(State.OFF, message("incident-single-node"))
    needs_votes = any(view.lacks_quorum for view in others.values())
    needed = [
        node
        for node in status.nodes
        if node.name in others or (needs_votes and node.standing not in REACHABLE)
    ]
    on_duty = [node for node in needed if node.maintenance is None]
    lost = [node.name for node in on_duty if node.standing == "lost"]
    if hierarchy.maintenance is not None or (len(on_duty) < len(needed) and not lost):
        return _IN_MAINTENANCE
    causes = [
        _describe_obstacle(status, hierarchy, node.name)
        if node.standing in REACHABLE
        else _describe_absence(node.name, node.standing)
        for node in sorted(on_duty, key=lambda node: node.standing in REACHABLE)
    ]
    has_left = any(node.standing == "left" for node in on_duty)
    # A failed trial outlasts the drill or the switchover that has revealed it.
    phrases = (phrase for view in others.values() for phrase in view.shortfall_phrases if phrase)
    has_failed = lost or any(phrase.get("id") == "shortfall-trial" for phrase in phrases)
    state = State.FAILED if has_failed else State.PLANNED if has_left else State.UNEXPLAINED
    return Observation(state, message("clauses", clauses=causes), lost or list(others))


def _describe_absence(node: str, standing: str) -> Phrase:
    return message("incident-agent-stopped" if standing == "left" else "incident-node-lost", node=node)


def _describe_obstacle(status: StatusReport, hierarchy: HierarchyView, node: str) -> Phrase:
    """Return the reason why a reachable node cannot take a hierarchy over."""
    view = hierarchy.nodes[node]
    if failed := service.failed_on(hierarchy, node):
        return describe_failure(failed[0], node, "")
    if hierarchy.in_sync and node not in hierarchy.in_sync:
        return message("incident-stale-replica", node=node)
    if service.lacks_arbiter(status, node):
        return message("incident-no-arbiter", node=node)
    if view.lacks_quorum:
        return message("incident-no-quorum", node=node)
    return message("about", what=node, why=view.why_not or "; ".join(view.shortfalls))


def _observe_pool(pool: PoolShown | None, problems: Sequence[Problem]) -> Observation:
    if pool is None:
        return _PENDING
    if up := [instance.node for instance in pool.instances if instance.state == "up"]:
        return Observation(State.OK, nodes=up)
    states = {problem.state for problem in problems if problem.service == pool.name}
    if pool.maintenance is not None:
        return _IN_MAINTENANCE
    if DOWN not in states:
        return _PENDING if UNKNOWN in states else _STOPPED
    causes = [
        _describe_absence(instance.node, "lost")
        if instance.state == "lost"
        else describe_failure(pool.name, instance.node, instance.why)
        for instance in pool.instances
        if instance.state == "failed" or (instance.state == "lost" and instance.belongs)
    ]
    if causes:
        return Observation(State.FAILED, causes[0], grace_s=FAILURE_GRACE_S)
    return Observation(State.PLANNED if pool.rolling and not pool.halted else State.UNEXPLAINED)
