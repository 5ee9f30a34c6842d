"""Explains the inconclusive checks of running resources with what their node has found out.

Such a resource has not failed, so the cluster restarts nothing, and no advice includes a retry.
"""

from agent.api.lookup import find_label
from agent.api.reports import Advice, HierarchyView, Statement, StatusReport, Values, causes
from agent.api.reports.causes import Cause
from agent.health.causes.resource_causes import are_related, describe_diagnosis
from agent.health.causes.symptoms import Fault, Symptoms, finding
from agent.health.service_state import interrupts_service

_ADVICE = {
    causes.DISK_FULL: "free-space",
    causes.NO_INODES: "free-space",
    causes.READ_ONLY: "make-writable",
    causes.CERTIFICATE_EXPIRED: "reload-certificate",
}


def explain_inconclusive(symptoms: Symptoms) -> None:
    """Assign each inconclusive check that a fact explains to the fault of that fact, which may be new."""
    for view in symptoms.hierarchies:
        reason = next((item for item in symptoms.find_reasons(view) if item.id == "inconclusive"), None)
        faults = dict[str, Fault]()
        for cause in _list_facts(symptoms.status, view):
            fault = _find_fault(symptoms, view, cause)
            if fault is None and reason is None:
                continue
            fault = fault or _add_fault(symptoms, view, cause)
            fault.tags.append(cause.tag)
            fault.reasons.setdefault(view.name, [])
            faults[cause.tag] = fault
        if reason is not None and faults.keys() >= set(reason.values["tags"]):
            symptoms.claim_reasons(faults[reason.values["tags"][0]], view, reason.__eq__)


def find_expired_certificate(status: StatusReport, view: HierarchyView) -> Cause | None:
    """Return the diagnosis of a running resource that clients need, and whose certificate has expired."""
    expired = (cause for cause in _list_facts(status, view) if cause.id == causes.CERTIFICATE_EXPIRED)
    return next((cause for cause in expired if interrupts_service(view.resources, [cause.tag])), None)


def describe_silence(status: StatusReport, view: HierarchyView, tag: str) -> tuple[Statement, Advice] | None:
    """Return the grave error that a resource has logged while its check gets no response, with the advice."""
    owner = view.owner or ""
    label = find_label(view, tag)
    for cause in status.diagnoses:
        if (cause.id, cause.tag, cause.nodes) == (causes.LOG_LINE, tag, [owner]):
            statement = finding("silent-with-error", label=label, node=owner, line=cause.values["line"])
            return statement, Advice(id="fix-running", values={"node": owner, "label": label})
    return None


def list_evidence(status: StatusReport, view: HierarchyView, tag: str) -> list[str]:
    """Return the errors that a running resource has logged while it fails its check."""
    own = (cause for cause in status.diagnoses if (cause.tag, cause.nodes) == (tag, [view.owner]))
    return next((cause.lines for cause in own if cause.lines != [cause.values.get("line")]), [])


def _list_facts(status: StatusReport, view: HierarchyView) -> list[Cause]:
    """Return the facts about the resources whose check is inconclusive on the owner, dependents first."""
    states = ((resource.tag, resource.nodes.get(view.owner or "")) for resource in view.resources)
    return [
        cause
        for tag, state in states
        if state is not None and state.state == "ISU" and state.why
        for cause in status.diagnoses
        if cause.tag == tag and cause.nodes == [view.owner] and cause.id in _ADVICE
    ]


def _find_fault(symptoms: Symptoms, view: HierarchyView, cause: Cause) -> Fault | None:
    """Return the fault that has the same fact. Resources may know one filesystem by different paths."""
    for fault in symptoms.faults:
        if fault.kind != cause.id or view.owner not in fault.nodes:
            continue
        if all(fault.cause.values.get(name) == value for name, value in cause.values.items()):
            return fault
        if "path" in cause.values and any(are_related(view, cause.tag, tag) for tag in fault.tags):
            return fault
    return None


def _add_fault(symptoms: Symptoms, view: HierarchyView, cause: Cause) -> Fault:
    label = find_label(view, cause.tag)
    values: Values = {**cause.values, "node": cause.nodes[0], "nodes": list(view.nodes), "label": label}
    advice = Advice(id=_ADVICE[cause.id], values=values)
    fault = symptoms.add_fault(cause.id, describe_diagnosis(cause, view, cause.nodes), advice, cause.nodes)
    if cause == find_expired_certificate(symptoms.status, view):
        fault.effect = finding("may-be-rejected", name=view.name)
    fault.add_consequence(finding("left-running", label=label))
    return fault
