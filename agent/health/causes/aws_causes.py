"""Explains the symptoms of calls that AWS denies or leaves unanswered.

Each node classifies its failed calls by their error codes. A symptom belongs to such a failure only if the
same node has it, and if the symptom concerns the arbiter or the check of AWS access, or quotes the error.
"""

from collections.abc import Iterable

from agent.api.lookup import find_label
from agent.api.reports import Advice, HierarchyView, Problem, aws_access
from agent.api.reports.aws_access import AccessFailure
from agent.api.reports.readiness_checks import CheckId
from agent.health.causes.node_causes import claim_arbiter, list_cut_from_arbiter
from agent.health.causes.resource_causes import claim_failure
from agent.health.causes.symptoms import Fault, Symptoms, finding, list_nodes

_ADVICE = {
    aws_access.ROLE_DENIED: "restore-role",
    aws_access.FORBIDDEN: "lift-scp",
    aws_access.NO_CREDENTIALS: "restore-credentials",
    aws_access.UNREACHABLE: "reach-aws",
    aws_access.THROTTLED: "await-aws",
    aws_access.FAILING: "await-aws",
}


class _AwsFaults:
    """The faults of AWS, with one for each kind of failure, however many nodes and calls have it."""

    def __init__(self, symptoms: Symptoms) -> None:
        self._symptoms = symptoms
        self._faults = dict[tuple[str, str], Fault]()
        self.failures = dict[str, list[AccessFailure]]()  # by node, newest first
        for view in symptoms.evidence.conditions:
            if failure := AccessFailure.from_view(view):
                self.failures.setdefault(view.node, []).append(failure)

    def find_quoted(self, node: str, quotation: str) -> AccessFailure | None:
        """Return the failure of `node` whose operation and error code `quotation` contains."""
        quoted = (
            failure
            for failure in self.failures.get(node, ())
            if failure.operation and failure.operation in quotation and failure.code in quotation
        )
        return next(quoted, None)

    def blame(self, failure: AccessFailure, nodes: Iterable[str]) -> Fault:
        """Return the fault of a failure's kind, after adding `nodes` to it."""
        kind = failure.kind
        # Each policy that overrides the role's needs its own repair.
        key = (kind, failure.reason if failure.is_overridden else "")
        if key not in self._faults:
            self._faults[key] = self._symptoms.add_fault(kind, finding(kind))
        fault = self._faults[key]
        fault.nodes = sorted({*fault.nodes, *nodes})
        # The first call stands for all, because a removed policy denies dozens.
        reason = "" if kind == aws_access.FORBIDDEN else failure.reason  # That text names the policy.
        error = ": ".join(filter(None, (failure.operation, failure.code, reason)))
        fault.cause = finding(kind, nodes=fault.nodes, code=fault.cause.values.get("code", error))
        fault.advice = Advice(id="lift-policy") if failure.is_overridden else self._advise(kind, fault.nodes)
        return fault

    def _advise(self, kind: str, nodes: list[str]) -> Advice:
        if kind != aws_access.DENIED:
            return Advice(id=_ADVICE[kind], values={"nodes": nodes})
        if command := self._symptoms.status.aws_setup_command:
            return Advice(id="restore-policy", command=command)
        return Advice(id="attach-policy", command="kage iam-policy --with-doctor")


def explain_aws(symptoms: Symptoms) -> None:
    """Add a fault for each way in which AWS fails the calls that have left a symptom."""
    aws = _AwsFaults(symptoms)
    if not aws.failures:
        return
    for view in symptoms.hierarchies:
        _claim_resources(symptoms, aws, view)
    for node in list_cut_from_arbiter(symptoms):
        for failure in aws.failures.get(node, ()):
            if failure.subject == aws_access.ARBITER:
                claim_arbiter(symptoms, aws.blame(failure, [node]), node)
    for problem in symptoms.find_problems("standby-not-ready"):
        _claim_readiness(symptoms, aws, problem)
    for problem in symptoms.find_problems("warning", "peer-warning"):
        nodes = list_nodes(problem)
        if quoted := aws.find_quoted(nodes[0], str(problem.values["text"])):
            symptoms.claim_problems(aws.blame(quoted, nodes), [problem])


def _claim_resources(symptoms: Symptoms, aws: _AwsFaults, view: HierarchyView) -> None:
    unchecked = dict[str, Fault]()
    for resource in view.resources:
        for node, state in resource.nodes.items():
            if (failure := aws.find_quoted(node, state.why)) is None:
                continue
            fault = aws.blame(failure, [node])
            fault.tags.append(resource.tag)
            if state.state == "OSF":
                claim_failure(symptoms, fault, view, tag=resource.tag, node=node)
                fault.add_consequence(finding("affects", label=find_label(view, resource.tag), nodes=[node]))
            elif node == view.owner:
                unchecked[resource.tag] = fault
            doubts = symptoms.find_problems("standby-unknown")
            about = {"tag": resource.tag, "node": node}
            symptoms.claim_problems(fault, [problem for problem in doubts if problem.values == about])
    for reason in symptoms.find_reasons(view):
        if reason.id in {"inconclusive", "unsure"} and unchecked.keys() >= set(reason.values["tags"]):
            fault = unchecked[reason.values["tags"][0]]
            symptoms.claim_reasons(fault, view, reason.__eq__)
            fault.add_consequence(finding("aws-unchecked"))


def _claim_readiness(symptoms: Symptoms, aws: _AwsFaults, problem: Problem) -> None:
    """Claim a standby's readiness problem if AWS accounts for all of its shortfalls."""
    (node,) = list_nodes(problem)
    view = next(view for view in symptoms.hierarchies if view.name == problem.service)
    state = view.nodes[node]
    checks = {
        text: (phrase or {}).get("check")
        for text, phrase in zip(state.shortfalls, state.shortfall_phrases, strict=False)
    }
    newest = next(iter(aws.failures.get(node, ())), None)
    failures = [
        aws.find_quoted(node, text) or (newest if checks.get(text) == CheckId.AWS_ACCESS else None)
        for text in state.shortfalls
    ]
    if all(failures) and failures[0] is not None:
        fault = aws.blame(failures[0], [node])
        symptoms.claim_problems(fault, [problem])
        symptoms.claim_reasons(
            fault, view, lambda reason: reason.id == "unready" and reason.values["node"] == node
        )
