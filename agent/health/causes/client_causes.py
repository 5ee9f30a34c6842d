"""Explains the symptoms of services that run, but fail their clients: dead backends and blocked addresses."""

from collections.abc import Sequence

from agent.api.lookup import find_label
from agent.api.reports import Advice, ClientPathView, HierarchyView, Problem, Saying, Statement, Values
from agent.api.reports.causes import CERTIFICATE_EXPIRED
from agent.health.causes.inconclusive_causes import describe_silence, list_evidence
from agent.health.causes.symptoms import (
    Fault,
    Symptoms,
    advice_for,
    describe_headline,
    describe_problem,
    describe_reason,
    finding,
    headline_of,
    list_nodes,
    list_reasons,
)
from agent.health.service_state import interrupts_service

# The problems of one pool, with each one before those that it can cause.
_POOL_PROBLEMS = (
    *("pool-stopped", "no-coordinator", "worker-lost", "instances-failed"),
    *("no-backends", "backends-down", "backend-down", "pool-short"),
)
# A service that has a problem of its own also fails the probes of its address.
_CLIENT_HEADLINES = frozenset({"no-backends", "not-serving", "writes-stalled", "no-answer"})


def explain_pools(symptoms: Symptoms) -> None:
    """Add a fault for each pool that lacks backends or instances."""
    problems = sorted(symptoms.find_problems(*_POOL_PROBLEMS), key=lambda item: _POOL_PROBLEMS.index(item.id))
    for lead in problems:
        unclaimed = symptoms.find_problems(*_POOL_PROBLEMS)
        if lead not in unclaimed:
            continue
        pools = _list_pools(symptoms, lead)
        others = [item for item in unclaimed if item != lead and pools & _list_pools(symptoms, item)]
        fault = symptoms.add_fault(
            lead.id, _describe_pool(symptoms, lead), advice_for(lead), list_nodes(lead)
        )
        symptoms.claim_problems(fault, [lead])
        symptoms.claim_problems(fault, others, show=True)
        _claim_outages(symptoms, fault, [lead, *others])
        fault.is_complete = lead.id in {"pool-stopped", "no-coordinator"}  # Their texts are no clauses.


def explain_stalls(symptoms: Symptoms) -> None:
    """Add a fault for each condition that keeps a running service from its clients, and for each stall."""
    for problem in symptoms.find_problems("warning", "peer-warning"):
        if problem.condition and problem.state == "down":
            kind = problem.condition.kind
            fault = symptoms.add_fault(kind, describe_problem(problem), None, list_nodes(problem))
            stalls = [item for item in symptoms.find_problems(kind) if item.service == problem.service]
            fault.advice = next(map(advice_for, stalls), None)
            symptoms.claim_problems(fault, [problem, *stalls])
            _claim_outages(symptoms, fault, [problem])
    for problem in symptoms.find_problems("writes-stalled"):
        fault = symptoms.add_fault(problem.id, describe_problem(problem), problem.advice, list_nodes(problem))
        fault.is_complete = True
        symptoms.claim_problems(fault, [problem])
        for view in symptoms.hierarchies:
            if view.name == problem.service and headline_of(view).id == problem.id:
                fault.cause = describe_headline(view)
                symptoms.claim_headline(fault, view)


def explain_client_paths(symptoms: Symptoms) -> None:
    """Add a fault for the running hierarchies whose addresses fail the same nodes in the same way."""
    alike = dict[str, Fault]()
    for view in symptoms.hierarchies:
        headline = headline_of(view)
        if not symptoms.has_headline(view) or headline.id != "no-answer":
            continue
        paths = [path for path in view.client_paths if path.address == headline.values["address"]]
        failed = next(path for path in paths if path.state == "failed")
        answers_owner = any(path.node == view.owner and path.state == "ok" for path in paths)
        nodes = [path.node for path in paths if path.state == "failed"]
        cause = finding(
            "blocked" if answers_owner else "unanswered",
            label=find_label(view, failed.tag),
            address=failed.address,
            owner=view.owner or "",
            nodes=nodes,
            why=failed.why,
        )
        is_needed = interrupts_service(view.resources, [failed.tag])
        key = str((view.owner, nodes, failed.why, is_needed))
        if own := _explain_silence(symptoms, view, failed):
            key = view.name
            alike[key] = own
        elif key not in alike:
            values: Values = {
                "tag": cause.values["label"],
                "address": failed.address,
                "node": view.owner or "",
            }
            advice = Advice(id="open-firewall" if answers_owner else "repair-client-path", values=values)
            alike[key] = symptoms.add_fault("client-path", cause, advice, [view.owner or ""])
            alike[key].is_proved = False
        fault = alike[key]
        fault.tags.append(failed.tag)
        symptoms.claim_headline(fault, view, show=bool(fault.headlines))
        if is_needed:
            fault.effect = finding("unreachable", names=[item.name for item in fault.headlines])
        pending = symptoms.find_problems("client-path-pending")
        symptoms.claim_problems(fault, [item for item in pending if item.values["address"] == failed.address])


def _explain_silence(symptoms: Symptoms, view: HierarchyView, path: ClientPathView) -> Fault | None:
    """Return the fault of a resource that fails its own check as well as its clients, or None if it does not.

    The check does not use the clients' path, so the application is a likelier cause than a firewall.
    """
    reason = next((item for item in list_reasons(view) if item.id == "inconclusive"), None)
    if reason is None or path.tag not in reason.values["tags"]:
        return None
    owner = view.owner or ""
    fault = next((item for item in symptoms.faults if path.tag in item.tags and owner in item.nodes), None)
    if fault is not None:  # A server with an expired certificate still responds.
        return None if fault.kind == CERTIFICATE_EXPIRED else fault
    label = find_label(view, path.tag)
    cause, advice = describe_silence(symptoms.status, view, path.tag) or (
        finding("silent", label=label, node=owner, address=path.address, why=path.why),
        Advice(id="inspect-running", values={"node": owner, "label": label}),
    )
    fault = symptoms.add_fault("client-path", cause, advice, [owner])
    fault.is_proved = False
    fault.lines = list_evidence(symptoms.status, view, path.tag)
    why = next(item.nodes[owner].why for item in view.resources if item.tag == path.tag)
    fault.add_consequence(describe_reason(Saying(id="told", values={"why": why})))
    explained = {tag for item in symptoms.faults if owner in item.nodes for tag in item.tags}
    if explained | {path.tag} >= set(reason.values["tags"]):
        symptoms.claim_reasons(fault, view, reason.__eq__)
    return fault


def _claim_outages(symptoms: Symptoms, fault: Fault, problems: Sequence[Problem]) -> None:
    """Give a fault the services that its problems have brought down."""
    names = list(dict.fromkeys(item.service for item in problems if item.state == "down" and item.service))
    if names:
        fault.effect = finding("not-serving", names=names)
    for view in symptoms.hierarchies:
        if view.name in names and headline_of(view).id in _CLIENT_HEADLINES:
            symptoms.claim_headline(fault, view)
            fault.tags += _list_probed(view)
    pending = symptoms.find_problems("client-path-pending")
    symptoms.claim_problems(fault, [problem for problem in pending if problem.service in names])


def _list_probed(view: HierarchyView) -> list[str]:
    return [path.tag for path in view.client_paths if path.state == "failed"]


def _list_pools(symptoms: Symptoms, problem: Problem) -> set[str]:
    if problem.id != "worker-lost":
        return {str(problem.values["pool"])}
    return {
        pool.name
        for pool in symptoms.evidence.pools
        if any(item.node == problem.values["node"] and item.belongs for item in pool.instances)
    }


def _describe_pool(symptoms: Symptoms, problem: Problem) -> Statement:
    """Return a pool's problem as a clause, with the load balancer's reason for a dead backend."""
    if problem.id == "worker-lost":
        return finding("worker-lost", node=problem.values["node"])
    if problem.id not in {"no-backends", "backends-down", "backend-down"}:
        return describe_problem(problem)
    pool = problem.values["pool"]
    reports = (report for report in symptoms.evidence.balancers if report.hierarchy == problem.service)
    down = [
        member
        for report in reports
        if (details := report.nodes.get(report.owner or "")) is not None and details.pool == pool
        for member in details.members
        if member.state == "down" and member.why
    ]
    if problem.id == "no-backends":
        if not down:
            return finding("no-backends", pool=pool)
        return finding("dead-backends", pool=pool, member=down[0].name, why=down[0].why)
    if not down:
        return describe_problem(problem)
    return finding(problem.id, pool=pool, backends=problem.values["backends"], why=down[0].why)
