"""Computes the one health state that `kage status`, the web console, `kage report` and the metrics show.

The state combines each hierarchy's verdict with the problems that a verdict does not cover. Those are the
active conditions of all nodes, and the faults that the reports show directly. The event log is not consulted,
so an alarm needs neither an acknowledgement nor a closing event.

Invariants:
- Missing evidence about a load balancer or a pool makes its state unknown, never healthy.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import zip_longest

from msgspec.structs import replace

from agent.api.lookup import RUNNING_STATES, find_hierarchy, is_restarting
from agent.api.reports import (
    Advice,
    HealthReport,
    HierarchyView,
    Problem,
    ResourceView,
    StatusReport,
    TaskView,
    Values,
)
from agent.api.reports.balancers import BALANCERS, PoolDetails, PoolReport
from agent.api.reports.condition_view import ConditionView
from agent.api.reports.evidence import Evidence
from agent.api.reports.pools import PoolShown
from agent.health.causes.causes import find_causes
from agent.health.client_faults import advise
from agent.health.headlines import with_problem_headline
from agent.health.quorum_loss import count_voters
from agent.health.replicas import stall_problems
from agent.health.service_state import interrupts_service
from agent.health.verdict import (
    REACHABLE,
    absent_node_advice,
    arbiter_advice,
    hierarchy_health,
    translated_values,
    with_verdicts,
)
from agent.i18n import texts

HEALTHY, DEGRADED, UNKNOWN, DOWN = STATES = ("healthy", "degraded", "unknown", "down")  # From best to worst.
_SHOW_POOLS, _SHOW_NODES = "kage pools", "kage node list"
# Every node's status shows these conditions of a peer, even if they are no health problem.
_SHOWN_EVERYWHERE = frozenset({"restart-due", "address-missed"})


def with_health(status: StatusReport, evidence: Evidence) -> StatusReport:
    """Return a copy of the status report with the verdicts and the health state."""
    return add_health(with_verdicts(status), evidence)


def add_health(status: StatusReport, evidence: Evidence) -> StatusReport:
    """Return a copy of a status report that has verdicts, with the health state and its headlines."""
    health = compute_health(status, evidence)
    hierarchies = [with_problem_headline(status, view, health.problems) for view in status.hierarchies]
    advisories = [
        view
        for view in evidence.conditions
        if view.kind in _SHOWN_EVERYWHERE and view.state == HEALTHY and view not in status.conditions
    ]
    conditions = [*status.conditions, *advisories]
    return replace(status, hierarchies=hierarchies, health=health, conditions=conditions)


def compute_health(status: StatusReport, evidence: Evidence) -> HealthReport:
    """Return the health of the cluster and of each service. The hierarchies must already have verdicts."""
    health = _assess(status, evidence)
    if health.state == HEALTHY:
        return health
    # The entries refer to the verdicts as they are displayed.
    hierarchies = [with_problem_headline(status, view, health.problems) for view in status.hierarchies]
    return replace(health, causes=find_causes(replace(status, hierarchies=hierarchies), health, evidence))


def _assess(status: StatusReport, evidence: Evidence) -> HealthReport:
    if status.may_be_clone:
        services = dict.fromkeys([*(view.name for view in status.hierarchies), *status.pools], UNKNOWN)
        return HealthReport(state=UNKNOWN, services=services, problems=[*_condition_problems(status, ())])
    on_standbys = [problem for hierarchy in status.hierarchies for problem in _standby_problems(hierarchy)]
    problems = [
        *_balancer_problems(status, evidence.balancers),
        *stall_problems(status, evidence.mirrors),
        *_pool_problems(status, evidence.pools),
        *on_standbys,
        *_client_path_problems(status),
        *_readiness_problems(status),
        *_policy_problems(status),
        *_node_problems(status),
        *_condition_problems(status, on_standbys),
        *_peer_problems(status, evidence),
        *_approval_problems(evidence.tasks),
    ]
    services = {hierarchy.name: hierarchy_health(status, hierarchy) for hierarchy in status.hierarchies}
    services |= {name: HEALTHY for name in status.pools if name not in services}
    # The last report of an owner that does not answer is no evidence that its service is still healthy.
    for hierarchy in status.hierarchies:
        if hierarchy.owner in evidence.unreported:
            services[hierarchy.name] = worst([services[hierarchy.name], DEGRADED])
    for problem in problems:
        if problem.service in services:
            services[problem.service] = worst([services[problem.service], problem.state])
    return HealthReport(
        state=worst([*services.values(), *(problem.state for problem in problems)]),
        services=services,
        problems=sorted(problems, key=lambda problem: -STATES.index(problem.state)),
        quorum=count_voters(status),
    )


def worst(states: Iterable[str]) -> str:
    """Return the worst of the given health states, or "healthy" if there are none."""
    return max(states, key=STATES.index, default=HEALTHY)


def problem_sentence(problem: Problem, language: str = "en") -> str:
    """Return the text of a problem, followed by the command that shows its details, if there is one."""
    catalogue = texts(language)
    values = translated_values(problem, language)
    if problem.condition is not None:
        values = {**values, "text": catalogue.render_event(problem.condition.phrase, problem.condition.text)}
    text = catalogue.fill(catalogue.problem.get(problem.id, problem.id), values)
    if not problem.command:
        return text
    return catalogue.fill(catalogue.page["see"], {"text": text, "command": problem.command})


def further_advice(status: StatusReport) -> list[Advice]:
    """Return the actions that the problems recommend, and that no hierarchy's verdict recommends as well."""
    given = [advice for view in status.hierarchies if view.verdict for advice in view.verdict.advice]
    problems = status.health.problems if status.health is not None else []
    return [problem.advice for problem in problems if problem.advice and problem.advice not in given]


def warning_conditions(status: StatusReport) -> Iterator[ConditionView]:
    """Yield the condition of each warning. A note describes a choice in the configuration, and has none."""
    by_text = {view.text: view for view in status.conditions}
    for text in status.warnings:
        if text in by_text:
            yield by_text[text]
        elif text not in status.notes:
            yield ConditionView(node=status.node, kind="other", subject="", text=text)


def active_balancers(status: StatusReport) -> Iterator[tuple[HierarchyView, ResourceView]]:
    """Yield each load balancer that is running on its hierarchy's owner, together with that hierarchy."""
    for hierarchy in status.hierarchies:
        for resource in hierarchy.resources:
            on_owner = resource.nodes.get(hierarchy.owner or "")
            if resource.kit in BALANCERS and on_owner is not None and on_owner.state in RUNNING_STATES:
                yield hierarchy, resource


def _balancer_problems(status: StatusReport, reports: Sequence[PoolReport]) -> Iterator[Problem]:
    """Yield the problems of the backend pools, as seen by the load balancers that receive client traffic."""
    for hierarchy, resource in active_balancers(status):
        owner = hierarchy.owner or ""
        pools = [
            report.nodes[owner] for report in reports if report.tag == resource.tag and owner in report.nodes
        ]
        if not pools:
            values: Values = {"tag": resource.tag, "node": owner}
            yield _pool_problem("backends-unknown", UNKNOWN, hierarchy.name, values)
        for pool in pools:
            yield from _backend_problems(hierarchy.name, pool)
            for rule in status.closing_rules:
                if pool.rules.get(rule):
                    values = {"rule": rule, "tag": resource.tag}
                    yield Problem(id="closed", values=values, state=DEGRADED, service=hierarchy.name)


def _backend_problems(hierarchy: str, pool: PoolDetails) -> Iterator[Problem]:
    down = [backend for backend in pool.members if backend.state == "down"]
    values: Values = {"pool": pool.pool}
    if not pool.is_covered and all(backend.state != "up" for backend in pool.members):
        advice = Advice(id="start-backends", values=values, command=_SHOW_POOLS)
        error = next((f"{backend.name}: {backend.why}" for backend in down if backend.why), "")
        values = {**values, "all": str(len(pool.members)), "error": error}
        yield replace(_pool_problem("no-backends", DOWN, hierarchy, values), advice=advice)
    elif down:
        advice = Advice(id="repair-backends", values=values, command=_SHOW_POOLS)
        id_ = "backend-down" if len(down) == 1 else "backends-down"
        values = {**values, "backends": [backend.name for backend in down]}
        yield replace(_pool_problem(id_, DEGRADED, hierarchy, values), advice=advice)


def _pool_problems(status: StatusReport, pools: Sequence[PoolShown]) -> Iterator[Problem]:
    """Yield the problems of the managed pools and their workers."""
    by_name = {pool.name: pool for pool in pools}
    for name in status.pools:
        if name in by_name:
            yield from _instance_problems(by_name[name])
        else:
            yield _pool_problem("pool-unknown", UNKNOWN, name, {"pool": name})
    lost = (instance.node for pool in pools for instance in pool.instances if instance.state == "lost")
    for node in dict.fromkeys(lost):
        values: Values = {"node": node}
        advice = Advice(id="start-worker", values=values, command="systemctl status kagemusha", node=node)
        yield Problem(id="worker-lost", values=values, state=DEGRADED, advice=advice)


def _instance_problems(pool: PoolShown) -> Iterator[Problem]:
    def problem(id_: str, state: str, **values: str | list[str]) -> Problem:
        return Problem(id=id_, values={"pool": pool.name, **values}, state=state, service=pool.name)

    states = [instance.state for instance in pool.instances]
    up = states.count("up")
    if pool.maintenance:
        yield problem("pool-in-maintenance", DEGRADED)
    if pool.stopped:
        yield problem("pool-stopped", DEGRADED)
    elif up < pool.least and not (pool.maintenance and pool.maintenance.stops):
        state = DEGRADED if up else UNKNOWN if "unknown" in states else DOWN
        yield problem("pool-short", state, up=str(up), least=str(pool.least))
    if failed := [instance.node for instance in pool.instances if instance.state == "failed"]:
        yield replace(problem("instances-failed", DEGRADED, nodes=failed), command=_SHOW_POOLS)
    if pool.halted:
        yield problem("roll-halted", DEGRADED, why=pool.rolling)
    if not pool.planned_by:
        yield problem("no-coordinator", DEGRADED)


def _pool_problem(id_: str, state: str, service: str, values: Values) -> Problem:
    return Problem(id=id_, values=values, state=state, service=service, command=_SHOW_POOLS)


def _standby_problems(hierarchy: HierarchyView) -> Iterator[Problem]:
    """Yield a problem for each resource that a standby does not report as cleanly stopped."""
    for resource in hierarchy.resources:
        for node, report in resource.nodes.items():
            standby = hierarchy.nodes.get(node)
            if node == hierarchy.owner or standby is None or standby.phase in {"unknown", "probing"}:
                continue
            if report.state in {"OSF", *RUNNING_STATES} or (report.state != "OSU" and report.why):
                id_ = {"OSF": "standby-failed", "unknown": "standby-unknown"}.get(report.state)
                yield Problem(
                    id=id_ or "standby-running",
                    values={"tag": resource.tag, "node": node},
                    state=DEGRADED,
                    service=hierarchy.name,
                    command=f"kage status {hierarchy.name}",
                )


def _client_path_problems(status: StatusReport) -> Iterator[Problem]:
    """Yield a problem for each address whose first probes have failed, but too few to confirm an outage."""
    for hierarchy in status.hierarchies:
        for path in hierarchy.client_paths:
            if path.state == "pending" and path.why and not is_restarting(hierarchy):
                values: Values = {
                    "tag": path.tag,
                    "node": path.node,
                    "address": path.address,
                    "why": path.why,
                }
                yield Problem(id="client-path-pending", values=values, state=UNKNOWN, service=hierarchy.name)


def _readiness_problems(status: StatusReport) -> Iterator[Problem]:
    """Yield a problem for each reachable standby whose last readiness check found a shortfall."""
    for hierarchy in status.hierarchies:
        for node, standby in hierarchy.nodes.items():
            if standby.shortfalls and standby.phase != "unknown":
                findings = zip_longest(standby.shortfall_phrases, standby.shortfalls)
                yield Problem(
                    id="standby-not-ready",
                    why_phrase={"id": "clauses", "clauses": [phrase or text for phrase, text in findings]},
                    values={"node": node, "name": hierarchy.name, "why": "; ".join(standby.shortfalls)},
                    state=DEGRADED,
                    service=hierarchy.name,
                    command=f"kage ready {hierarchy.name}",
                )


def _policy_problems(status: StatusReport) -> Iterator[Problem]:
    for breach in status.breaches:
        values: Values = {"name": breach.name, "node": breach.node, "policy": breach.policy}
        yield Problem(id="policy", values=values, state=DEGRADED, service=breach.name, command="kage events")


def _node_problems(status: StatusReport) -> Iterator[Problem]:
    """Yield the problems of the voters, the comm paths and the reporting node's files."""
    for node in status.nodes:
        values: Values = {"node": node.name}
        if node.standing not in REACHABLE:
            advice = absent_node_advice(status, node)
            yield Problem(id="node-absent", values=values, state=DEGRADED, command=_SHOW_NODES, advice=advice)
        elif down := [path.name for path in node.paths if path.state != "up"]:
            values["paths"] = down
            advice = Advice(id="repair-path", values=values, command=_SHOW_NODES)
            yield Problem(id="path-down", values=values, state=DEGRADED, command=_SHOW_NODES, advice=advice)
    if arbiter_error := status.arbiter.trouble if status.arbiter is not None else "":
        values = {"node": status.node, "why": arbiter_error}
        yield Problem(id="no-arbiter", values=values, state=DEGRADED, advice=arbiter_advice(status.node))
    for rejection in filter(None, (status.config_refused, status.keys_refused)):
        values = {"file": rejection.source, "node": status.node}
        yield Problem(id="rejected", values=values, state=DEGRADED, command="kage status")


def _condition_problems(status: StatusReport, on_standbys: Sequence[Problem]) -> Iterator[Problem]:
    """Yield a problem for each of the reporting node's warnings that has no more specific problem."""
    covered = {
        (problem.values["node"], "stray-resource", problem.values["tag"])
        for problem in on_standbys
        if problem.id == "standby-running"
    }
    if status.arbiter is not None and status.arbiter.trouble:
        covered.add((status.node, "arbiter-trouble", "arbiter"))
    for view in warning_conditions(status):
        if (view.node, view.kind, view.subject) not in covered and _is_in_scope(status, view):
            yield _condition_problem(status, "warning", view)


def _peer_problems(status: StatusReport, evidence: Evidence) -> Iterator[Problem]:
    """Yield the conditions of the other nodes, with one problem for all nodes that have the same text."""
    absent = {node.name for node in status.nodes if node.standing not in REACHABLE}
    groups = dict[tuple[str, str], list[ConditionView]]()
    for view in evidence.conditions:
        is_observed = view.kind == "path-down" and view.subject in {status.node, *absent}
        if (
            view.state != HEALTHY
            and view.node not in absent
            and not is_observed
            and _is_in_scope(status, view)
        ):
            groups.setdefault((view.service, view.text), []).append(view)
    for views in groups.values():
        yield _condition_problem(
            status, "peer-warning", views[0], nodes=sorted({view.node for view in views})
        )
    if silent := [node for node in evidence.unreported if node not in absent]:
        yield Problem(id="conditions-unknown", values={"nodes": silent}, state=DEGRADED)


def _is_in_scope(status: StatusReport, view: ConditionView) -> bool:
    """Return whether a condition concerns a node or one of the services to which the status is restricted."""
    return view.service in {"", *status.pools, *(hierarchy.name for hierarchy in status.hierarchies)}


def _condition_problem(status: StatusReport, id_: str, view: ConditionView, **values: list[str]) -> Problem:
    state = view.state if view.state in STATES else UNKNOWN  # A later release may have further states.
    if view.kind == "writes-stalled":  # Clients may not need the resource, and a pool has other instances.
        hierarchy, tag = find_hierarchy(status, view.service), view.subject.partition("/")[0]
        is_needed = (
            hierarchy and hierarchy.owner == view.node and interrupts_service(hierarchy.resources, [tag])
        )
        state = DOWN if is_needed else DEGRADED
    shown: Values = {"text": view.text, **values}
    return Problem(
        id=id_, values=shown, state=state, service=view.service, condition=view, advice=advise(view)
    )


def _approval_problems(tasks: Sequence[TaskView]) -> Iterator[Problem]:
    for task in tasks:
        if task.confirms is None:  # A failover confirmation is part of its hierarchy's verdict.
            values: Values = {"question": task.question, "number": str(task.number)}
            yield Problem(id="approval", values=values, state=DEGRADED)
