"""Explains the symptoms of failed resources, and of starts that wait, with the nodes' diagnoses."""

import re
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from agent.api.lookup import RUNNING_STATES, find_label
from agent.api.reports import Advice, HierarchyView, Saying, Statement, StatusReport, Values, causes
from agent.api.reports.causes import Cause
from agent.health.causes.symptoms import (
    Fault,
    Symptoms,
    describe_headline,
    describe_problem,
    describe_services,
    finding,
    first_advice,
    headline_of,
    list_nodes,
)
from agent.health.service_state import SERVING, interrupts_service, is_planned, service_state

_ADVICE = {
    causes.DISK_FULL: "make-room",
    causes.NO_INODES: "make-room",
    causes.READ_ONLY: "repair-disk",
    causes.OUT_OF_MEMORY: "add-memory",
    causes.PORT_TAKEN: "free-port",
    causes.CERTIFICATE_EXPIRED: "renew-certificate",
}
# This advice ends with a retry. Each has a variant for the time in which the cluster itself is retrying.
_RETRIES = frozenset({*_ADVICE.values(), "fix-cause"})
# A failure on another node than the owner can lead to these headlines.
_AFTERMATH = frozenset({"failing-over", "starting", "stopped", "not-in-service", "waiting"})
# The effect of an entry says the same as these headlines.
_PLAIN_HEADLINES = frozenset({"failed", "damaged", "not-in-service"})
# While a verdict has such advice, `kage recover` would be refused or premature.
_PRIOR_ADVICE = ("finish-operation", "finish-protect", "stop-it")


def explain_resources(symptoms: Symptoms) -> None:
    """Add a fault for each cause of a failure, with the failures that follow from it."""
    views = {view.name: view for view in symptoms.hierarchies}
    explained = {(tag, node) for fault in symptoms.faults for tag in fault.tags for node in fault.nodes}
    groups = list[list[Cause]]()
    for view in views.values():
        for found in _list_findings(symptoms.status, view):
            if (found.tag, found.nodes[0]) in explained:
                continue
            group = next((group for group in groups if _belongs_to(found, group, view)), None)
            if group is None:
                groups.append([found])
            else:
                group.append(found)
    # The failure that keeps a service down on its owner has the first claim to the headline.
    groups.sort(key=lambda group: not any(_is_decisive(found, views[found.hierarchy]) for found in group))
    for group in groups:
        _add_fault(symptoms, group, views)


def claim_failure(symptoms: Symptoms, fault: Fault, view: HierarchyView, *, tag: str, node: str) -> None:
    """Assign to a fault the symptoms of the failure of the resource `tag` on `node`."""

    def is_record(reason: Saying) -> bool:
        is_failure = reason.id == "failed-there" or (reason.id == "unfit" and view.nodes[node].failed == tag)
        return is_failure and reason.values["node"] == node

    fault.tags.append(tag)
    symptoms.claim_reasons(fault, view, is_record)
    if node == view.owner:
        symptoms.claim_reasons(fault, view, lambda reason: reason.id == "repairing", show=True)
    failures = symptoms.find_problems("standby-failed")
    symptoms.claim_problems(fault, [item for item in failures if item.values == {"tag": tag, "node": node}])
    conditions = [
        item
        for item in symptoms.find_problems("warning", "peer-warning")
        if item.condition and item.condition.subject.partition("/")[0] == tag and item.state != "down"
    ]
    symptoms.claim_problems(fault, [item for item in conditions if list_nodes(item) == [node]], show=True)
    if _explains_headline(symptoms.status, view, tag, node):
        symptoms.claim_headline(fault, view, show=headline_of(view).id not in _PLAIN_HEADLINES)


def _explains_headline(status: StatusReport, view: HierarchyView, tag: str, node: str) -> bool:
    headline = headline_of(view).id
    if node == view.owner:
        return headline in {"damaged", "stuck"} or interrupts_service(view.resources, [tag])
    # The failure record may be minutes old, so the loss of a node is the likelier cause of a move.
    is_complete = all(state.phase != "unknown" for state in view.nodes.values())
    return headline in _AFTERMATH and is_complete and not is_planned(status, view)


def _list_findings(status: StatusReport, view: HierarchyView) -> list[Cause]:
    """Return a finding for each resource that is failing on a node: facts first, then dependencies first."""
    order = {resource.tag: index for index, resource in enumerate(reversed(view.resources))}
    found = {(cause.tag, cause.nodes[0]): cause for cause in _observe_failures(view)}
    for cause in status.diagnoses:
        if cause.hierarchy == view.name and cause.tag in order:
            current = (node for node in cause.nodes if _is_failing(view, cause.tag, node))
            found |= {(cause.tag, node): replace(cause, nodes=[node]) for node in current}
    return sorted(
        found.values(),
        key=lambda cause: (not cause.is_fact, order[cause.tag], _rank(cause), cause.nodes != [view.owner]),
    )


def _rank(cause: Cause) -> tuple[int, bool, bool]:
    """Return the position of a finding. The reason of a failed start precedes the answer of a mere check."""
    if cause.id == causes.OBSERVED and cause.is_failed_start:
        return causes.ORDER.index(causes.CHECK_ANSWER), False, not cause.lines
    is_mere_check = cause.id == causes.CHECK_ANSWER and not (cause.is_failed_start or cause.is_waiting)
    return cause.rank, is_mere_check, False


def _observe_failures(view: HierarchyView) -> Iterator[Cause]:
    """Yield the reason of each failure, which stands in until a diagnosis arrives."""
    for resource in view.resources:
        for node, state in resource.nodes.items():
            why = state.why if state.state == "OSF" else _read_failure_record(view, resource.tag, node)
            if why:
                values: Values = {"why": why}
                yield Cause(
                    id=causes.OBSERVED,
                    values=values,
                    nodes=[node],
                    hierarchy=view.name,
                    tag=resource.tag,
                    output=state.output,
                )


def _read_failure_record(view: HierarchyView, tag: str, node: str) -> str:
    """Return the reason of the failure of `tag` that bars a standby, which outlasts its agent, or ""."""
    state = view.nodes.get(node)
    if state is None or node == view.owner or state.failed != tag or state.phase == "unknown":
        return ""
    phrase = state.why_not_phrase or {}
    return str(phrase.get("why", "")) if phrase.get("id") == "unfit-failed" else ""


def _is_failing(view: HierarchyView, tag: str, node: str) -> bool:
    """Return whether the reports still bear out a diagnosis of the resource `tag` on `node`."""
    state = next(resource.nodes.get(node) for resource in view.resources if resource.tag == tag)
    if state is None or node not in view.nodes or view.nodes[node].phase == "unknown":
        return False
    if node != view.owner:
        return state.state == "OSF" or view.nodes[node].failed == tag
    return state.state not in RUNNING_STATES or state.action in {"restore", "recover"}


def _is_decisive(found: Cause, view: HierarchyView) -> bool:
    return found.nodes == [view.owner] and interrupts_service(view.resources, [found.tag])


def _identify(cause: Cause) -> tuple[str, str]:
    """Return what a finding says, without the times and process IDs in which two nodes differ."""
    values = str(sorted(item for item in cause.values.items() if item[0] != "pid"))
    return cause.id, values if cause.is_fact else re.sub(r"\d+", "", values + cause.output)


def _belongs_to(found: Cause, group: Sequence[Cause], view: HierarchyView) -> bool:
    """Return whether a finding is the same fault as the group's first one, or follows from the group."""
    lead = group[0]
    if _identify(found) == _identify(lead):
        return True
    # A read-only filesystem appears again under the path of each of its bind mounts.
    if found.is_fact and not found.id == lead.id == causes.READ_ONLY:
        return False
    if found.tag == lead.tag and (not lead.is_fact or found.id == causes.OBSERVED):
        return True
    return any(
        other.nodes == found.nodes
        and other.hierarchy == view.name
        and are_related(view, found.tag, other.tag)
        for other in group
    )


def are_related(view: HierarchyView, tag: str, other: str) -> bool:
    """Return whether one of two resources depends on the other, even indirectly."""
    for top, bottom in ((tag, other), (other, tag)):
        needed = {top}
        for resource in view.resources:  # Each resource precedes its dependencies.
            needed.update(resource.depends_on if resource.tag in needed else ())
        if bottom in needed:
            return True
    return False


def _add_fault(symptoms: Symptoms, group: Sequence[Cause], views: dict[str, HierarchyView]) -> None:
    lead = group[0]
    view = views[lead.hierarchy]
    alike = [found for found in group if _identify(found) == _identify(lead)]
    nodes = sorted({found.nodes[0] for found in alike if lead.is_fact or found.tag == lead.tag})
    cause = describe_diagnosis(lead, view, nodes)
    failed = sorted({found.nodes[0] for found in group if found.tag == lead.tag})
    advice = _advise(symptoms.status, view, alike, nodes if lead.is_fact else failed)
    if advice.id == "make-room" and all(_has_room_again(symptoms.status, found) for found in alike):
        cause = replace(cause, id="was-full")
        advice = replace(advice, id="has-room")
    elif advice.id in _RETRIES and _is_being_recovered(view, alike):
        advice = replace(advice, id=f"{advice.id}-recovering")
    fault = symptoms.add_fault(lead.id, cause, advice, nodes)
    fault.is_proved = lead.is_fact
    fault.lines = next((found.lines for found in alike if found.lines), [])
    if fault.lines == [lead.values.get("line")]:  # The sentence has all the evidence.
        fault.lines = []
    if lead.is_fact:
        fault.add_consequence(_describe_evidence(lead, view, nodes))
    for statement in _describe_observations(group, find_label(view, lead.tag)):
        fault.add_consequence(statement)
    for found in group:
        node = found.nodes[0]
        claim_failure(symptoms, fault, views[found.hierarchy], tag=found.tag, node=node)
        if found not in alike and not (found.id == causes.OBSERVED and found.tag == lead.tag):
            fault.add_consequence(_describe_consequence(found, group, views))
        if found.untried is not None:
            id_ = "untried" if found is lead and _blames_settings(lead, nodes) else "untried-restore"
            command = found.untried.restore_command
            fault.add_consequence(finding(id_, files=found.untried.files, node=node, command=command))
        _claim_readiness(symptoms, fault, views[found.hierarchy], node)
    _set_effect(symptoms, fault, lead, view)


def _describe_observations(group: Sequence[Cause], label: str) -> Iterator[Statement]:
    """Yield what the nodes have verified beside the evidence, with one statement for all that agree."""
    for found in group:
        for seen in found.observations:
            nodes = sorted({other.nodes[0] for other in group if seen in other.observations})
            values: Values = {**seen.values, "nodes": nodes}
            if "why" in values:
                values["why"] = omit_unit(str(values["why"]), label)
            yield Statement(section="cause", id=seen.id, values=values, frame="cause-beside")


def _describe_consequence(found: Cause, group: Sequence[Cause], views: dict[str, HierarchyView]) -> Statement:
    """Describe a finding beneath its group's cause. All findings of the same fact get the same statement."""
    same = [other for other in group if _identify(other) == _identify(found)] if found.is_fact else [found]
    return describe_diagnosis(same[0], views[same[0].hierarchy], sorted({other.nodes[0] for other in same}))


def _set_effect(symptoms: Symptoms, fault: Fault, lead: Cause, view: HierarchyView) -> None:
    """Describe what a fault does to the services, unless they are simply not running."""
    names = [item.name for item in fault.headlines]
    if names and headline_of(fault.headlines[0]).id == "stuck":  # The resource may still be running.
        fault.effect = describe_headline(fault.headlines[0])
        fault.consequences.remove(fault.effect)
    elif names and lead.is_waiting:
        fault.effect = describe_services("not-started", names)
    elif names and all(service_state(symptoms.status, item) == SERVING for item in fault.headlines):
        fault.effect = finding("impaired", name=view.name, label=find_label(view, lead.tag))
    elif names and lead.id == causes.CHECK_ANSWER:  # The application runs, but gives wrong answers.
        fault.effect = finding("not-serving", names=names)


def _is_being_recovered(view: HierarchyView, alike: Sequence[Cause]) -> bool:
    """Return whether the owner is restarting a failed resource, and has not given up before."""
    tags = {found.tag for found in alike if found.nodes == [view.owner]}
    states = (resource.nodes[view.owner or ""] for resource in view.resources if resource.tag in tags)
    return view.shared_fault is None and any(state.action == "recover" for state in states)


def _has_room_again(status: StatusReport, cause: Cause) -> bool:
    """Return whether a measurement after the failure shows that its filesystem is no longer low."""
    return any(
        item.path == cause.values["path"]
        and (item.hierarchy == cause.hierarchy or [item.node] == cause.nodes)
        and item.measured_time > (cause.since_time or status.time)
        and not (item.is_exhausted or item.text)
        for item in status.filesystems
    )


def _claim_readiness(symptoms: Symptoms, fault: Fault, view: HierarchyView, node: str) -> None:
    """List the readiness problem of a node beneath its failure, because it often has the same cause."""
    for problem in symptoms.find_problems("standby-not-ready"):
        if problem.service == view.name and list_nodes(problem) == [node]:
            fault.add_consequence(replace(describe_problem(problem), section="finding", id="not-ready"))
            symptoms.claim_problems(fault, [problem])


def describe_diagnosis(cause: Cause, view: HierarchyView, nodes: list[str]) -> Statement:
    """Return a node's diagnosis as a clause that names `nodes`."""
    frame = "cause-on" if cause.is_fact else "cause-waiting" if cause.is_waiting else "cause-of"
    if _blames_settings(cause, nodes):
        frame = "cause-untried"
    label = find_label(view, cause.tag)
    values: Values = {**cause.values, "nodes": nodes, "label": label}
    for name in values.keys() & {"why", "line"}:
        values[name] = omit_unit(str(values[name]), label)
    if cause.id == causes.LOG_LINE and frame == "cause-of":
        return finding("failed-with-line", label=label, nodes=nodes, line=values["line"])
    if cause.id == causes.PORT_TAKEN and len(nodes) > 1:  # Each node has its own process.
        values.pop("pid", None)
        return Statement(section="cause", id="port-taken-several", values=values, frame=frame)
    target, separator, why = str(values.get("answer", "")).partition(": ")
    if cause.id == causes.CHECK_ANSWER and separator:
        values |= {"target": target, "why": why}
        return Statement(section="cause", id="check-fails", values=values, frame=frame)
    return Statement(section="cause", id=cause.id, values=values, frame=frame)


def omit_unit(text: str, label: str) -> str:
    """Return a text that follows a resource's label, without the unit's name at its start."""
    unit = label.partition(" (")[0]
    if not unit.endswith(".service"):
        return text
    name = re.escape(unit)
    text = re.sub(rf"^the (\w+) process of {name} ", r"its \1 process ", text.removeprefix(f"{unit}: "))
    return re.sub(rf"^{name} ", "it ", text)


def _blames_settings(cause: Cause, nodes: list[str]) -> bool:
    """Return whether followed settings are the likeliest reason for a failed start on all of `nodes`."""
    return cause.untried is not None and cause.nodes == nodes and not (cause.is_fact or cause.is_waiting)


def _describe_evidence(cause: Cause, view: HierarchyView, nodes: list[str]) -> Statement:
    """Name the resource that a verified fact affects, with what the resource itself has reported."""
    label = find_label(view, cause.tag)
    if cause.evidence and not cause.lines:
        return finding("reports", label=label, why=cause.evidence)
    return finding("affects", label=label, nodes=nodes)


def _advise(status: StatusReport, view: HierarchyView, alike: Sequence[Cause], nodes: list[str]) -> Advice:
    lead = alike[0]
    if any(record.hierarchy == view.name and record.state == "running" for record in status.operations):
        return Advice(id="wait")
    if prior := first_advice(view, *_PRIOR_ADVICE):
        return prior
    values: Values = {**lead.values, "nodes": nodes, "label": find_label(view, lead.tag)}
    if any(found.is_waiting for found in alike):
        return Advice(id="fix-start", values={"nodes": nodes, "label": values["label"]})
    if lead.untried is not None and _blames_settings(lead, nodes):
        command = f"{lead.untried.restore_command} && kage recover {lead.tag}"
        return Advice(id="restore-settings", values={"nodes": nodes}, command=command, node=nodes[0])
    mounted = [item.path for item in status.filesystems if item.hierarchy == view.name]
    if view.owner and values.get("path") in mounted:  # A protected filesystem moves with its hierarchy.
        values["nodes"] = [view.owner]
    id_ = _ADVICE.get(lead.id, "fix-cause")
    kept = {name: value for name, value in values.items() if name in {"nodes", "label", "path", "port"}}
    return Advice(id=id_, values=kept, command=f"kage recover {lead.tag}")
