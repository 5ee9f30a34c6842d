"""Finds the entries of `health.causes` that explain an incident, and words its page with them.

An incident's `why` is the symptom that has opened it, and identifies it. The page shows the cause instead.

Invariants:
- An entry replaces a symptom only if it concerns the same service, node and kind of fault.
- The result uses only phrases that the previous release can render, because any voter may repeat the page.
"""

from collections.abc import Callable, Mapping
from typing import Any

from agent.api.lookup import find_hierarchy, find_label
from agent.api.reports import Advice, CauseEntry, Statement, StatusReport, causes
from agent.api.reports.causes import Cause
from agent.core.text.output import find_output
from agent.core.text.phrases import Phrase
from agent.health.causes.cause_text import statement_text
from agent.health.causes.resource_causes import describe_diagnosis, omit_unit
from agent.health.incidents.faults import FaultKind, classify
from agent.health.incidents.observations import describe_failure
from agent.health.incidents.sentences import translate
from agent.health.verdict import absent_node_advice, advice_text
from agent.notify.incident import Subject, Topic

_KIND_BY_ENTRY = {
    "node-absent": FaultKind.NODE,
    "worker-lost": FaultKind.NODE,
    "lacks-writes": FaultKind.REPLICA,
    "no-arbiter": FaultKind.ACCESS,
    "client-path": FaultKind.CLIENT_PATH,
    "no-backends": FaultKind.BACKENDS,
    "standby-not-ready": FaultKind.APPLICATION,
    **dict.fromkeys(causes.ORDER, FaultKind.APPLICATION),
}
# The symptom of such a fault is its cause, and stays true in the message that resolves the incident.
_SELF_EXPLANATORY = frozenset({FaultKind.NODE, FaultKind.REPLICA, FaultKind.CONDITION})
_QUOTING_KINDS = frozenset({causes.OBSERVED, "standby-not-ready"})  # They add nothing to the symptom.
_RESOURCE_SYMPTOMS = frozenset({"incident-resource-failed", "incident-found-stopped"})


def find_failed_resource(why: Mapping[str, Any]) -> tuple[str, str] | None:
    """Return the tag and the node of the resource whose failure a symptom is, or None for another symptom."""
    inner = why["what"] if isinstance(why.get("what"), Mapping) else why
    return (inner["tag"], inner["node"]) if inner.get("id") in _RESOURCE_SYMPTOMS else None


def find_diagnosis(status: StatusReport, why: Mapping[str, Any]) -> Cause | None:
    """Return what a node has found out about the failure `why` of its resource, if anything."""
    if (failed := find_failed_resource(why)) is None:
        return None
    tag, node = failed
    return next((found for found in status.diagnoses if found.tag == tag and node in found.nodes), None)


class Explainer:
    """The wording of one page. `diagnosis` is that of a failure which the status may no longer show."""

    def __init__(self, status: StatusReport, subject: Subject, diagnosis: Cause | None = None) -> None:
        self._status = status
        self._subject = subject
        self._diagnosis = diagnosis
        self._advice: Advice | None = None

    @property
    def advice(self) -> Phrase | None:
        """Return the action for the first symptom that `explain` has found one for."""
        advice = self._advice
        return None if advice is None else translate(lambda language: advice_text(advice, "", language))

    def find_output(self, why: Mapping[str, Any]) -> str:
        """Return the output that explains a symptom best: that of its diagnosis, or else its own."""
        found = self._find_diagnosis(why)
        if classify(why) == {FaultKind.CLIENT_PATH} and (entry := self._find_entry(why)) is not None:
            own = (item for item in self._status.diagnoses if item.tag in entry.explains.tags)
            found = next((item for item in own if set(item.nodes) <= set(entry.nodes)), None)
        return (found.output if found is not None else "") or find_output(why)

    def _find_diagnosis(self, why: Mapping[str, Any]) -> Cause | None:
        known = self._diagnosis
        is_known = known is not None and (known.tag, *known.nodes) == find_failed_resource(why)
        return known if is_known else find_diagnosis(self._status, why)

    def explain(self, why: Any) -> Any:
        """Return a symptom, or a phrase that combines several, with each one replaced by its cause."""
        if not isinstance(why, Mapping):
            return why
        if why["id"] == "clauses" and not why.get("condition"):
            clauses = [self.explain(clause) for clause in why["clauses"]]
            distinct = [clause for index, clause in enumerate(clauses) if clause not in clauses[:index]]
            return {**why, "clauses": distinct}
        if why["id"] in {"incident-overrun", "incident-confirming"}:
            return {**why, "why": self.explain(why["why"])}
        entry = self._find_entry(why)
        if entry is not None and self._advice is None:
            self._advice = self._find_advice(entry)
        is_plain = classify(why) & _SELF_EXPLANATORY and why.get("condition") not in causes.FACTS
        if entry is not None and entry.kind not in _QUOTING_KINDS and not is_plain:
            return translate(_render(entry.cause))
        return self.describe_resource(why)

    def describe_resource(self, why: Mapping[str, Any]) -> Phrase:
        """Return the failure of a resource with its label and diagnosis. Leave any other symptom as it is."""
        view = find_hierarchy(self._status, self._subject.service)
        if view is None or (failed := find_failed_resource(why)) is None:
            return Phrase(dict(why))
        tag, node = failed
        label = find_label(view, tag)
        found = self._find_diagnosis(why)
        if found is not None and found.id == causes.OBSERVED:
            return describe_failure(label, node, omit_unit(str(found.values["why"]), label))
        if found is not None:
            return translate(_render(describe_diagnosis(found, view, [node])))
        if why["id"] == "about":
            reason = omit_unit(why["why"], label) if isinstance(why["why"], str) else why["why"]
            return Phrase({**why, "what": {**why["what"], "tag": label}, "why": reason})
        return Phrase({**why, "tag": label})

    def _find_advice(self, entry: CauseEntry) -> Advice | None:
        """Return the action for a page, which is read minutes later, when it may be wrong to wait."""
        if entry.advice is None or entry.advice.id != "wait":
            return entry.advice
        absent = (node for node in self._status.nodes if node.name in entry.nodes and node.standing == "lost")
        return next((absent_node_advice(self._status, node) for node in absent), None)

    def _find_entry(self, why: Mapping[str, Any]) -> CauseEntry | None:
        listed = self._status.health.causes if self._status.health is not None else []
        entries = [
            entry for entry in listed if self._subject.service in (entry.services or [self._subject.service])
        ]
        if why.get("condition") == "maintenance":  # Its entry may have the kind of the hierarchy's headline.
            command = f"kage maintenance off {self._subject.service}"
            return next(
                (entry for entry in entries if entry.advice and entry.advice.command == command), None
            )
        if condition := why.get("condition"):
            return next((entry for entry in entries if entry.kind == condition), None)
        if failed := find_failed_resource(why):
            tag, node = failed
            return next((item for item in entries if tag in item.explains.tags and node in item.nodes), None)
        (kind,) = classify(why)
        kind = FaultKind.APPLICATION if kind is FaultKind.SETTINGS else kind  # One entry covers both.
        node = why.get("node", why.get("what"))
        if node is not None and kind is not FaultKind.CLIENT_PATH:  # That symptom names the prober.
            entries = [entry for entry in entries if node in entry.nodes]
        if kind is not FaultKind.APPLICATION:
            return next((entry for entry in entries if _classify_entry(entry) is kind), None)
        if self._subject.topic is Topic.OUTAGE:
            entries = [entry for entry in entries if entry.state != "degraded"]
        # Without access to AWS, a start or a readiness check fails as well.
        return next((entry for entry in entries if _classify_entry(entry) in {kind, FaultKind.ACCESS}), None)


def _classify_entry(entry: CauseEntry) -> FaultKind | None:
    return FaultKind.ACCESS if entry.kind.startswith("aws-") else _KIND_BY_ENTRY.get(entry.kind)


def _render(statement: Statement) -> Callable[[str], str]:
    return lambda language: statement_text(statement, language)
