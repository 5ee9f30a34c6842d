"""Translates the service state and the health problems into how long each subject may stay as it is."""

from collections.abc import Iterable, Iterator, Sequence
from enum import Enum, auto
from typing import NamedTuple

from msgspec.structs import replace

from agent.api.lookup import find_hierarchy, is_left_running, stopped_resources
from agent.api.reports import HierarchyOnNode, HierarchyView, NodeView, Problem, StatusReport
from agent.api.reports.condition_view import ConditionView
from agent.api.reports.evidence import Evidence
from agent.api.reports.pools import PoolShown
from agent.api.reports.readiness_checks import CheckId
from agent.core.effects import Kind
from agent.core.text.output import attach_output, find_output
from agent.core.text.phrases import Phrase, message
from agent.executor.checks.adaptive_timeout import CLIENT_TIMEOUT_S
from agent.health import service_state as service
from agent.health.causes.cause_text import statement_text
from agent.health.causes.inconclusive_causes import find_expired_certificate
from agent.health.causes.resource_causes import describe_diagnosis
from agent.health.client_faults import find_client_fault
from agent.health.health import DOWN, UNKNOWN, compute_health
from agent.health.incidents.faults import ACCESS_CHECKS, Fault, FaultKind, list_explained
from agent.health.incidents.risks import find_risks
from agent.health.verdict import REACHABLE, with_verdicts
from agent.i18n import LANGUAGES, texts
from agent.notify.incident import Announcement, Subject, Topic

FAILURE_GRACE_S = 2.0  # lets the reports and events of one change arrive
BACKEND_GRACE_S = 15.0  # lets a load balancer check backends that have just started
DOUBT_GRACE_S = 30.0
SETTINGS_GRACE_S = 900.0  # lets an operator or `follow` complete a change on every node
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
    stranded: Phrase | None = None  # the cause, if the reachable nodes have only stale replicas
    faults: Sequence[Fault] = ()  # for a missing standby, the separate faults of the nodes
    is_running: bool = False  # whether the resources run despite the fault, so an interruption is another one


REMOVED = Observation(State.OFF, message("incident-removed"))
_STOPPED = Observation(State.OFF, message("incident-stopped"))
_IN_MAINTENANCE = Observation(State.OFF, message("incident-maintenance"))
_PENDING = Observation(State.PENDING)
# A task counts as failing only after a grace period of its own.
_GRACE_BY_KIND_S = {FaultKind.SETTINGS: SETTINGS_GRACE_S, FaultKind.TASK: FAILURE_GRACE_S}
_INDEPENDENT_KINDS = (FaultKind.NODE, FaultKind.ACCESS)


def find_grace_s(kind: FaultKind) -> float:
    """Return the time after which a fault that affects only the protection of a service is an incident."""
    return _GRACE_BY_KIND_S.get(kind, DOUBT_GRACE_S)


def observe(
    status: StatusReport, evidence: Evidence, conditions: Sequence[ConditionView] = ()
) -> dict[Subject, Observation]:
    """Return the state of every subject. `conditions` are the known ones of the other nodes."""
    problems = compute_health(with_verdicts(status), evidence).problems
    shown = {pool.name: pool for pool in evidence.pools}
    pools = {name: _observe_pool(shown.get(name), problems) for name in status.pools}
    found = {Subject(name, Topic.OUTAGE): observation for name, observation in pools.items()}
    # A managed pool without instances has its own incident, which its load balancer does not repeat.
    idle = [name for name, seen in pools.items() if seen.state not in (State.OK, State.PENDING)]
    problems = [problem for problem in problems if problem.values.get("pool") not in idle]
    # A standby is not missing because a first copy takes hours, or because an awaited hierarchy is down.
    unhindered = replace(status, operations=[item for item in status.operations if item.state != "running"])
    for hierarchy in status.hierarchies:
        unordered = replace(hierarchy, awaited=[])
        if service.service_state(status, hierarchy) == service.SERVING:
            outage = _observe_serving(status, hierarchy, problems, evidence)
            risks = find_risks(status, hierarchy, conditions)
            standby = _add_risks(_observe_standby(unhindered, unordered), risks)
        else:
            outage = _observe_interruption(status, hierarchy)
            # Any other fault of a standby may be a consequence of the interruption.
            faults = [
                fault for fault in _list_faults(unhindered, unordered) if fault.kind in _INDEPENDENT_KINDS
            ]
            standby = outage if outage.state is State.OFF else Observation(State.PENDING, faults=faults)
        found[Subject(hierarchy.name, Topic.OUTAGE)] = _observe_renewal(status, hierarchy) or outage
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


def observe_slowness(
    status: StatusReport, name: str, seen: Observation, conditions: Sequence[ConditionView]
) -> Observation | None:
    """Return the state of a service that seems well but answers too late for its clients, or else None.

    Such a state only keeps an outage open. `conditions` are those of the other nodes.
    """
    slow = [
        view
        for view in (*status.conditions, *conditions)
        if (view.kind, view.service) == (Kind.RESOURCE_SLOW.value, name)
        and (view.phrase or {}).get("seconds", 0) > CLIENT_TIMEOUT_S
    ]
    if (hierarchy := find_hierarchy(status, name)) is None:  # One prompt instance of a pool is enough.
        return _PENDING if {view.node for view in slow}.issuperset(seen.nodes) else None
    if (fault := _observe_client_fault(status, hierarchy, conditions)) is not None:
        return fault  # It has moved to a peer with the service, or only that peer sees it.
    tags = [view.subject for view in slow if view.node == hierarchy.owner]
    tags += [path.tag for path in hierarchy.client_paths if path.state == "ok" and path.why]
    if not service.interrupts_service(hierarchy.resources, tags):
        return None
    return _PENDING if hierarchy.maintenance is None else _IN_MAINTENANCE


def is_kept_down(status: StatusReport, subject: Subject) -> bool:
    """Return whether maintenance keeps a hierarchy from starting, although no operator has stopped it."""
    hierarchy = find_hierarchy(status, subject.service)
    if subject.topic is not Topic.OUTAGE or hierarchy is None or hierarchy.maintenance is None:
        return False
    owner = hierarchy.nodes.get(hierarchy.owner or "")
    is_started = owner is not None and owner.phase == "running"
    return not (is_started or hierarchy.held or hierarchy.maintenance.stops)


def describe_failure(tag: str, node: str, why: str, output: str = "") -> Phrase:
    """Return the cause of an incident in which a resource has failed."""
    failure = message("incident-resource-failed", tag=tag, node=node)
    return attach_output(message("about", what=failure, why=why), output) if why else failure


def describe_condition(node: str, kind: str, text: str) -> Phrase:
    """Return the cause of an incident that a condition reports."""
    return Phrase({**message("clauses", clauses=[text]), "condition": kind, "node": node})


def _observe_renewal(status: StatusReport, hierarchy: HierarchyView) -> Observation | None:
    """Return the state of a hierarchy whose maintenance was renewed instead of expiring, or else None."""
    if hierarchy.maintenance is None or not hierarchy.maintenance.renewed or hierarchy.held:
        return None
    phrase = message("incident-maintenance-renewed")
    translations = {language: texts(language).render(phrase) for language in LANGUAGES}
    why = describe_condition(status.node, Kind.MAINTENANCE.value, translations.pop("en"))
    is_down = service.service_state(status, hierarchy) == service.INTERRUPTED or service.interrupts_service(
        hierarchy.resources, stopped_resources(hierarchy)
    )
    # The incident lasts as long as the maintenance, so that an operator's further stops page nobody.
    return Observation(State.FAILED, Phrase({**why, **translations}), (), FAILURE_GRACE_S, is_certain=is_down)


def _observe_serving(
    status: StatusReport, hierarchy: HierarchyView, problems: Sequence[Problem], evidence: Evidence
) -> Observation:
    """Return the state of a hierarchy whose resources run, but whose load balancer may lack backends."""
    me = status.node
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
            if view.node != me:  # Only the node that has a condition opens its incident.
                return _PENDING._replace(is_running=problem.state == UNKNOWN)
            why = describe_condition(me, view.kind, view.text)
            if problem.state == DOWN:
                return Observation(State.FAILED, why, owner, FAILURE_GRACE_S)
            return Observation(State.UNEXPLAINED, why, is_certain=False, is_running=True)
    fault = _observe_client_fault(status, hierarchy, status.conditions)
    if fault := fault or _observe_certificates(status, hierarchy):
        return fault
    if "backends-unknown" in own or any(path.state == "pending" for path in hierarchy.client_paths):
        return _PENDING
    return Observation(State.OK, nodes=owner)


def _observe_client_fault(
    status: StatusReport, hierarchy: HierarchyView, conditions: Sequence[ConditionView]
) -> Observation | None:
    """Return the state of a running hierarchy that some clients may be unable to use, or else None."""
    if (view := find_client_fault(hierarchy, conditions)) is None:
        return None
    if hierarchy.maintenance is not None:
        return _IN_MAINTENANCE
    translations = {language: texts(language).render_event(view.phrase, view.text) for language in LANGUAGES}
    why = Phrase({**describe_condition(view.node, view.kind, translations.pop("en")), **translations})
    state = State.FAILED if view.node == status.node else State.PENDING
    return Observation(state, why, grace_s=FAILURE_GRACE_S, is_certain=False, is_running=True)


def _observe_certificates(status: StatusReport, hierarchy: HierarchyView) -> Observation | None:
    """Return the state of a running hierarchy whose clients get an expired certificate, or else None."""
    if (cause := find_expired_certificate(status, hierarchy)) is None:
        return None
    if hierarchy.maintenance is not None:
        return _IN_MAINTENANCE
    text = statement_text(describe_diagnosis(cause, hierarchy, cause.nodes))
    why = describe_condition(cause.nodes[0], cause.id, text)
    # As with a condition, only the owner opens the incident. Some clients may accept the certificate.
    state = State.FAILED if hierarchy.owner == status.node else State.PENDING
    return Observation(state, why, is_certain=False, is_running=True)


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
    if seen.is_certain and service.may_run_unseen(hierarchy):
        causes = [
            _describe_absence(node.name, node.standing)
            for node in status.nodes
            if node.standing not in REACHABLE
        ]
        if service.lacks_arbiter(status, status.node):
            causes.append(message("incident-no-arbiter", node=status.node))
        seen = seen._replace(why=message("clauses", clauses=causes), is_certain=False)
    seen = seen._replace(stranded=_describe_stale_nodes(status, hierarchy))
    return seen._replace(state=State.PLANNED) if is_planned else seen


def _describe_stale_nodes(status: StatusReport, hierarchy: HierarchyView) -> Phrase | None:
    """Return the reason why a hierarchy cannot start if only stale replicas are reachable, or else None."""
    nodes = [node for node in status.nodes if node.name in hierarchy.nodes]
    reachable = [node.name for node in nodes if node.standing in REACHABLE]
    in_sync = [node for node in nodes if node.name in hierarchy.in_sync]
    if not reachable or not in_sync or is_left_running(hierarchy):
        return None
    if any(node.standing in REACHABLE for node in in_sync):
        return None
    absences = [_describe_absence(node.name, node.standing) for node in in_sync]
    return message("clauses", clauses=[*absences, message("incident-stale-replica", node=reachable[0])])


def _observe_owner(hierarchy: HierarchyView, owner: str) -> Observation:
    """Return the state of a hierarchy that does not serve its clients although its owner is reachable."""
    phase = hierarchy.nodes[owner].phase
    if phase == "probing":
        return Observation(State.PLANNED, message("incident-probing", node=owner), is_certain=False)
    failed = service.list_broken(hierarchy)
    causes = [
        describe_failure(resource.tag, owner, resource.nodes[owner].why, resource.nodes[owner].output)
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
    if differing := service.list_with_other_settings(status, hierarchy):
        # The hierarchy has a standby, so only the settings can become an incident.
        if hierarchy.maintenance is not None:
            return _IN_MAINTENANCE
        faults = [_describe_settings(name, hierarchy.nodes[name]) for name in differing]
        return Observation(State.OK, nodes=differing, grace_s=SETTINGS_GRACE_S, faults=faults)
    operations = service.find_barring_operations(status, hierarchy)
    if operations and hierarchy.maintenance is None:
        return Observation(
            State.FAILED, message("clauses", clauses=[record.problem for record in operations])
        )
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
    faults = _list_faults(status, hierarchy)
    explained = list_explained(causes)
    causes += [fault.why for fault in faults if fault.kind not in explained]
    may_take_over = any(
        _list_checks(others[node]).isdisjoint({CheckId.AWS_ACCESS, CheckId.CANNOT_START})
        for node in service.list_willing(status, hierarchy)
    )
    why = message("clauses", clauses=causes)
    return Observation(state, why, lost or list(others), is_certain=not may_take_over, faults=faults)


def _add_risks(seen: Observation, found: Iterable[Fault]) -> Observation:
    """Return the state of a hierarchy's protection, given that of its standbys and its other risks."""
    kinds = {fault.kind for fault in seen.faults}
    if not (risks := [risk for risk in found if risk.kind not in kinds]):
        return seen
    faults = [*seen.faults, *risks]
    if seen.state not in (State.OK, State.OFF):
        return seen._replace(faults=faults)
    why = message("clauses", clauses=[risk.why for risk in risks])
    return Observation(State.FAILED, why, (), min(find_grace_s(risk.kind) for risk in risks), faults=faults)


def _list_faults(status: StatusReport, hierarchy: HierarchyView) -> list[Fault]:
    """Return the faults of the standbys, if the owner is reachable and none of them can take over."""
    has_owner = any(node.name == hierarchy.owner and node.standing in REACHABLE for node in status.nodes)
    if not has_owner or hierarchy.maintenance is not None or service.has_standby(status, hierarchy):
        return []
    if service.list_with_other_settings(status, hierarchy):
        return []
    return [
        fault
        for node in status.nodes
        if node.name in hierarchy.nodes and node.name != hierarchy.owner and node.maintenance is None
        for fault in _find_faults(status, hierarchy, node)
    ]


def _find_faults(status: StatusReport, hierarchy: HierarchyView, node: NodeView) -> Iterator[Fault]:
    name = node.name
    view = hierarchy.nodes[name]
    checks = _list_checks(view)
    if node.standing == "lost":
        yield Fault(FaultKind.NODE, name, _describe_absence(name, node.standing))
    if hierarchy.in_sync and name not in hierarchy.in_sync:
        yield Fault(
            FaultKind.REPLICA, name, message("incident-stale-replica", node=name), may_be_planned=True
        )
    if node.standing not in REACHABLE:
        return
    # Without access to AWS, any resource or check may fail as well.
    if service.lacks_arbiter(status, name):
        yield Fault(FaultKind.ACCESS, name, message("incident-no-arbiter", node=name))
    elif checks & ACCESS_CHECKS:
        yield Fault(FaultKind.ACCESS, name, _describe_shortfalls(name, view))
    elif view.shortfalls and not service.differs_in_settings(view):
        why = _describe_shortfalls(name, view)
        yield Fault(FaultKind.APPLICATION, name, why, may_be_planned=CheckId.CANNOT_START not in checks)
    elif failed := service.failed_on(hierarchy, name):
        yield Fault(FaultKind.APPLICATION, name, describe_failure(failed[0], name, ""), may_be_planned=True)


def _describe_settings(node: str, view: HierarchyOnNode) -> Fault:
    check = CheckId.CHANGED_ON_STANDBY if service.has_own_changes(view) else CheckId.SETTINGS_DIFFER
    return Fault(FaultKind.SETTINGS, node, Phrase({**_describe_shortfalls(node, view), "check": check.value}))


def _list_checks(view: HierarchyOnNode) -> set[str]:
    """Return the IDs of the checks that a node has named with its readiness problems."""
    return {str(phrase["check"]) for phrase in view.shortfall_phrases if phrase and "check" in phrase}


def _describe_shortfalls(node: str, view: HierarchyOnNode) -> Phrase:
    why = message("about", what=node, why="; ".join(view.shortfalls))
    why = attach_output(why, find_output(view.shortfall_phrases))
    checks = _list_checks(view) & ACCESS_CHECKS
    return Phrase({**why, "check": str(min(checks))}) if checks else why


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
    if not view.why_not:
        return _describe_shortfalls(node, view)
    return attach_output(message("about", what=node, why=view.why_not), find_output(view.why_not_phrase))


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
        else describe_failure(pool.name, instance.node, instance.why, instance.output)
        for instance in pool.instances
        if instance.state == "failed" or (instance.state == "lost" and instance.belongs)
    ]
    if causes:
        return Observation(State.FAILED, causes[0], grace_s=FAILURE_GRACE_S)
    return Observation(State.PLANNED if pool.rolling and not pool.halted else State.UNEXPLAINED)
