"""Derives `health.causes`, which has one entry for each fault, from the status report and the evidence.

The rules run from the most specific cause to the least, and each claims the symptoms that its cause explains
(see `agent.health.causes.symptoms`). A symptom that no rule explains is an entry of its own.

Invariants:
- The list is empty if and only if the health state is "healthy".
- Every problem, and every headline or reason that lowers the health state, belongs to exactly one entry.
"""

from itertools import zip_longest

from msgspec.structs import replace

from agent.api.lookup import find_label
from agent.api.reports import (
    Advice,
    CauseEntry,
    HealthReport,
    HierarchyView,
    Problem,
    Saying,
    Statement,
    StatusReport,
)
from agent.api.reports.condition_view import CONFIG_FILE, KEY_FILE, is_timely_stop
from agent.api.reports.evidence import Evidence
from agent.health.causes.aws_causes import explain_aws
from agent.health.causes.client_causes import explain_client_paths, explain_pools, explain_stalls
from agent.health.causes.inconclusive_causes import describe_silence, explain_inconclusive, list_evidence
from agent.health.causes.node_causes import explain_absences, explain_arbiter
from agent.health.causes.resource_causes import explain_resources
from agent.health.causes.symptoms import (
    OBSTACLES,
    WORST_FIRST,
    Fault,
    Symptoms,
    advice_for,
    describe_headline,
    describe_problem,
    describe_reason,
    describe_services,
    finding,
    first_advice,
    headline_of,
    list_nodes,
)

# The reasons that describe no fault.
_REMARKS = frozenset(
    {"standby", "awaits-check", "readiness-unknown", "first-choice", "first-choices"}
    | {"unwatched", "shares-node", "only-storage"}
)
# The reasons that only add to others, and the IDs of those others.
_ADDITIONS = {
    "no-standby": OBSTACLES | {"awaited-down", "operation-running", "operation-interrupted"},
    "last-resort": {"failed-there"},
    "ineligible-until": {"failed-there", "unfit"},
    "barred": {"operation-running", "operation-interrupted"},
    "told": {"maintenance", "node-maintenance"},
    "maintenance-renewed": {"maintenance"},
    "to-move": {"node-maintenance"},
}
# The IDs of the advice that a verdict gives for a reason.
_REMEDIES = {
    "failed-there": ("recover",),
    "lacks-writes": ("keep-running", "copy-lost"),
    "unfit": ("unfit", "first-copy"),
    "no-quorum-without": ("restore-votes",),
    "reaches-less": ("let-through",),
    "awaited-down": ("start-awaited",),
    "stopped": ("start-alone",),
    "inconclusive": ("inconclusive",),
    "operation-interrupted": ("finish-operation",),
    "maintenance": ("end-maintenance", "end-renewed-maintenance", "finish-protect"),
}
# These headlines are the effect of their first reason.
_EFFECT_HEADLINES = frozenset({"not-in-service", "silent"})
# The conditions that make their node ineligible, and so say the same as its obstacle.
_DISQUALIFYING_CONDITIONS = ("store-failed", "config-missed")
# The value by which the problems with one ID are grouped.
_SUBJECTS = {
    "standby-running": "node",
    "standby-unknown": "node",
    "path-down": "paths",
    "client-path-pending": "address",
}


def find_causes(status: StatusReport, health: HealthReport, evidence: Evidence) -> list[CauseEntry]:
    """Return an entry for each fault, worst first. The hierarchies must have their final verdicts."""
    symptoms = Symptoms(status, health, evidence)
    _explain_rejections(symptoms)
    if not (status.removed_by or status.may_be_clone):  # Such a node knows nothing about the others.
        explain_aws(symptoms)
        explain_resources(symptoms)
        explain_inconclusive(symptoms)
        explain_absences(symptoms)
        explain_arbiter(symptoms)
        explain_pools(symptoms)
        explain_stalls(symptoms)
        explain_client_paths(symptoms)
        _explain_readiness(symptoms)
    _list_headlines(symptoms)
    _list_reasons(symptoms)
    _add_slow_actions(symptoms)
    _list_problems(symptoms)
    return sorted(symptoms.build_entries(), key=lambda entry: WORST_FIRST.index(entry.state))


def _find_or_add(symptoms: Symptoms, kind: str, cause: Statement, advice: Advice | None) -> Fault:
    known = next((fault for fault in symptoms.faults if fault.cause == cause), None)
    return known or symptoms.add_fault(kind, cause, advice)


def _explain_readiness(symptoms: Symptoms) -> None:
    """Add a fault for each standby that is not ready. Its first shortfall is the cause."""
    for view in symptoms.hierarchies:
        for problem in symptoms.find_problems("standby-not-ready"):
            if problem.service != view.name:
                continue
            (node,) = list_nodes(problem)
            first, *others = (
                Statement(
                    section="finding", id="not-ready", values={"node": node, "why": text}, why_phrase=phrase
                )
                for text, phrase in zip_longest(
                    view.nodes[node].shortfalls, view.nodes[node].shortfall_phrases
                )
            )
            advice = Advice(id="check-ready", values={"node": node}, command=problem.command)
            fault = _find_or_add(symptoms, problem.id, first, advice)
            fault.nodes.append(node)
            for statement in others:
                fault.add_consequence(statement)
            symptoms.claim_problems(fault, [problem])
            symptoms.claim_reasons(fault, view, Saying(id="unready", values={"node": node}).__eq__)
            symptoms.claim_problems(fault, _find_repeated_holds(symptoms, view, node))


def _find_repeated_holds(symptoms: Symptoms, view: HierarchyView, node: str) -> list[Problem]:
    """Return the conditions about held settings that a standby also reports as a shortfall."""
    return [
        problem
        for problem in symptoms.find_conditions("settings-held")
        if problem.condition and problem.condition.text in view.nodes[node].shortfalls
    ]


def _explain_rejections(symptoms: Symptoms) -> None:
    """Add a fault for the configuration file and for the key file, if a node has rejected them."""
    status = symptoms.status
    for id_, subject, rejection in (
        ("config-rejected", CONFIG_FILE, status.config_refused),
        ("keys-rejected", KEY_FILE, status.keys_refused),
    ):
        conditions = symptoms.find_conditions("config-refused")
        of_peers = [item for item in conditions if item.condition and item.condition.subject == subject]
        nodes = [node for problem in of_peers for node in list_nodes(problem)]
        if rejection is None:
            if of_peers:
                advice = Advice(id="correct-file", command="kage config reload", node=nodes[0])
                fault = symptoms.add_fault("rejected", describe_problem(of_peers[0]), advice, nodes)
                symptoms.claim_problems(fault, of_peers, show=True)
            continue
        first, *others = rejection.why.splitlines() or [""]
        since = f"{rejection.since_time:.0f}"
        cause = finding(id_, file=rejection.source, at=since, node=status.node, why=first)
        advice = Advice(id="correct-file", command="kage config reload", node=status.node)
        fault = symptoms.add_fault("rejected", cause, advice, [status.node, *nodes])
        for line in others:
            fault.add_consequence(describe_reason(Saying(id="told", values={"why": line})))
        problems = symptoms.find_problems("rejected")
        symptoms.claim_problems(fault, [item for item in problems if item.values["file"] == rejection.source])
        symptoms.claim_problems(fault, of_peers, show=True)


def _list_headlines(symptoms: Symptoms) -> None:
    """Add a fault for each remaining headline. A hierarchy that waits for another one joins its fault."""
    alike = dict[str, Fault]()
    for view in sorted(symptoms.hierarchies, key=lambda view: headline_of(view).id == "start-order"):
        if not symptoms.has_headline(view):
            continue
        headline = headline_of(view)
        reasons = [item for item in symptoms.find_reasons(view) if item.id not in {*_REMARKS, *_ADDITIONS}]
        decisive = reasons[:1] if headline.id in _EFFECT_HEADLINES else []
        key = str((headline.id, headline.values, decisive))
        fault = _find_awaited(symptoms, view) if headline.id == "start-order" else None
        if fault := fault or alike.get(key):
            symptoms.claim_headline(fault, view, show=True)
        else:
            fault = symptoms.add_fault(headline.id, describe_headline(view), first_advice(view))
            fault.is_complete = not decisive
            if decisive:
                fault.effect = fault.cause
                fault.cause = _describe_reason(view, decisive[0])
            symptoms.claim_headline(fault, view)
            alike[key] = fault
        symptoms.claim_reasons(fault, view, decisive.__contains__)
        # The obstacle of a standby is a separate fault, unless it leaves the hierarchy without any node.
        separate = _REMARKS | {"no-standby"} | (set() if decisive else {*OBSTACLES, *_ADDITIONS} - {"told"})
        related = [reason for reason in symptoms.find_reasons(view) if reason.id not in separate]
        symptoms.claim_reasons(fault, view, related.__contains__, show=True)
        if symptoms.status.removed_by or symptoms.status.may_be_clone:
            symptoms.claim_problems(fault, symptoms.find_conditions("node-removed", "isolated"), show=True)
            symptoms.claim_problems(fault, symptoms.find_problems("node-absent", "no-arbiter"))


def _find_awaited(symptoms: Symptoms, view: HierarchyView) -> Fault | None:
    """Return the fault that keeps down a hierarchy for which `view` waits."""
    waits = [name for state in view.nodes.values() if state.waits for name in state.waits.hierarchies]
    awaited = {*view.awaited, *waits}
    return next((item for item in symptoms.faults if awaited & {down.name for down in item.headlines}), None)


def _list_reasons(symptoms: Symptoms) -> None:
    """Add a fault for each remaining reason, with one for all hierarchies that have the same."""
    for view in symptoms.hierarchies:
        for reason in symptoms.find_reasons(view):
            if reason.id == "awaited-down" and (awaited := _find_awaited(symptoms, view)):
                symptoms.claim_reasons(awaited, view, reason.__eq__)
                awaited.add_consequence(_describe_reason(view, reason))
            elif reason.id not in {*_REMARKS, *_ADDITIONS}:
                _add_reason(symptoms, view, reason)
        for reason in symptoms.find_reasons(view):
            if reason.id in _ADDITIONS and (fault := _find_extended(symptoms, view, reason)):
                symptoms.claim_reasons(fault, view, reason.__eq__, show=reason.id != "no-standby")
            elif reason.id in _ADDITIONS:
                _add_reason(symptoms, view, reason)


def _add_reason(symptoms: Symptoms, view: HierarchyView, reason: Saying) -> None:
    shown = reason
    if reason.id == "inconclusive":  # Facts may explain some of the checks.
        explained = {tag for fault in symptoms.faults if view.owner in fault.nodes for tag in fault.tags}
        shown = replace(reason, values={"tags": sorted(reason.values["tags"], key=explained.__contains__)})
    node = str(reason.values.get("node", ""))
    advice = first_advice(view, *_REMEDIES.get(reason.id, ("look", "wait")), node=node)
    if reason.id == "node-maintenance":
        advice = Advice(id="end-maintenance", values={"name": node}, command=f"kage maintenance off {node}")
    cause = _describe_reason(view, shown)
    if reason.id == "inconclusive":
        cause, advice = describe_silence(symptoms.status, view, shown.values["tags"][0]) or (cause, advice)
    fault = _find_or_add(symptoms, reason.id, cause, advice)
    fault.nodes += filter(None, [node])
    symptoms.claim_reasons(fault, view, reason.__eq__)
    if reason.id == "inconclusive":
        fault.tags += shown.values["tags"][:1]
        fault.lines = list_evidence(symptoms.status, view, shown.values["tags"][0])
    if reason.id == "unfit":
        conditions = symptoms.find_conditions(*_DISQUALIFYING_CONDITIONS)
        symptoms.claim_problems(fault, [item for item in conditions if list_nodes(item) == [node]], show=True)


def _describe_reason(view: HierarchyView, reason: Saying) -> Statement:
    """Return a reason as a clause that can be understood without its hierarchy's headline."""
    if reason.id == "maintenance":
        return finding("in-maintenance", name=view.name, until=reason.values["until"])
    if reason.id == "no-standby":
        return describe_services("no-standby", [view.name])
    if reason.id == "inconclusive":
        resource = next(item for item in view.resources if item.tag == reason.values["tags"][0])
        owner = view.owner or ""
        label = find_label(view, resource.tag)
        return finding("inconclusive", label=label, node=owner, why=resource.nodes[owner].why)
    if "node" in reason.values:
        return describe_reason(reason)
    return describe_reason(reason, "of-service", name=view.name)


def _find_extended(symptoms: Symptoms, view: HierarchyView, addition: Saying) -> Fault | None:
    """Return the fault that has the reason to which `addition` adds."""
    assert view.verdict is not None
    for fault in symptoms.faults:
        for index in fault.reasons.get(view.name, ()):
            reason = view.verdict.why[index]
            node = reason.values.get("node")
            if reason.id in _ADDITIONS[addition.id] and addition.values.get("node", node) == node:
                return fault
    return None


def _add_slow_actions(symptoms: Symptoms) -> None:
    """Show each slow start or stop beneath its hierarchy's fault, in place of the advice to do nothing."""
    conditions = (*symptoms.status.conditions, *symptoms.evidence.conditions)
    timely = [
        Problem(id="peer-warning", values={}, state=view.state, service=view.service, condition=view)
        for view in filter(is_timely_stop, conditions)
    ]
    for problem in (*symptoms.find_conditions("action-prolonged"), *timely):
        down = (item for item in symptoms.faults if problem.service in (view.name for view in item.headlines))
        impaired = (item for item in symptoms.faults if problem in timely and problem.service in item.reasons)
        if (fault := next(down, None) or next(impaired, None)) is None:
            continue
        symptoms.claim_problems(fault, [problem])
        fault.add_consequence(describe_problem(problem))
        if fault.advice is not None and fault.advice.id == "wait":
            fault.advice = None


def _list_problems(symptoms: Symptoms) -> None:
    """Add a fault for each remaining problem, with one for all problems that have the same subject."""
    alike = dict[str, Fault]()
    for problem in symptoms.find_problems():
        view = problem.condition
        cause = describe_problem(problem)
        fault = alike.get(_identify(problem))
        if fault is None:
            fault = symptoms.add_fault((view and view.kind) or problem.id, cause, advice_for(problem))
            alike[_identify(problem)] = fault
        elif view is not None and fault.cause.values["why"] == view.text:
            nodes = sorted({*fault.nodes, *list_nodes(problem)})
            fault.cause = replace(cause, values={**cause.values, "nodes": nodes}, frame="on-nodes")
        else:
            fault.add_consequence(cause)
        fault.nodes += list_nodes(problem)
        symptoms.claim_problems(fault, [problem])


def _identify(problem: Problem) -> str:
    """Return a key that is equal for the problems that one fault causes on several nodes or resources."""
    if (view := problem.condition) is not None and view.kind:
        return str((view.kind, view.subject, view.service))
    return str((problem.id, problem.values.get(_SUBJECTS.get(problem.id, ""), problem.values)))
