"""The bookkeeping of `health.causes`: the symptoms that a status shows, and the fault that explains each.

A symptom is a verdict's headline, one of its reasons, or a problem.

Invariants:
- A symptom belongs to at most one fault, which is the first one to claim it.
- A fault is given as the cause of an outage, or of a missing standby, only if it has claimed that symptom.
"""

from collections.abc import Callable, Collection, Iterator, Sequence

from msgspec.structs import replace

from agent.api.lookup import find_label
from agent.api.reports import (
    Advice,
    CauseEntry,
    Explained,
    HealthReport,
    HierarchyView,
    Problem,
    Saying,
    Statement,
    StatusReport,
    Values,
)
from agent.api.reports.causes import DISK_FULL, NO_INODES
from agent.api.reports.evidence import Evidence
from agent.health.service_state import (
    INTERRUPTED,
    SERVING,
    has_own_changes,
    has_standby,
    list_willing,
    list_with_other_settings,
    service_state,
)
from agent.health.verdict import CHECK_SERVICE, hierarchy_health

WORST_FIRST = ("down", "unknown", "degraded", "healthy")
# The reasons that keep a node from taking over.
OBSTACLES = frozenset(
    {"lost", "left", "never-heard", "failed-there", "lacks-writes", "unfit", "unready"}
    | {"no-arbiter", "no-quorum-without", "node-maintenance"}
)


class Fault:
    """An entry of `health.causes` while its symptoms are being collected."""

    def __init__(self, kind: str, cause: Statement, advice: Advice | None, nodes: Sequence[str]) -> None:
        self.kind = kind
        self.cause = cause
        self.advice = advice
        self.nodes = list(nodes)
        self.effect: Statement | None = None  # None selects the effect that follows from the symptoms.
        self.is_complete = False  # The cause says what is wrong, so it needs no effect.
        self.is_proved = True  # False if the cause only states what has been observed.
        self.lines: Sequence[str] = ()  # The evidence in the application's output.
        self.consequences = list[Statement]()
        self.headlines = list[HierarchyView]()
        self.reasons = dict[str, list[int]]()
        self.problems = list[int]()
        self.tags = list[str]()

    def add_consequence(self, statement: Statement) -> None:
        """Add a statement beneath the cause, unless the entry has it already."""
        if statement != self.cause and statement not in self.consequences:
            self.consequences.append(statement)


class Symptoms:
    """The symptoms of one status report, and the faults that have claimed them so far."""

    def __init__(self, status: StatusReport, health: HealthReport, evidence: Evidence) -> None:
        self.status = status
        self.evidence = evidence
        self.quorum = health.quorum
        self.faults = list[Fault]()
        self._problems = health.problems
        self._open_problems = dict(enumerate(health.problems))
        # A healthy hierarchy has no symptoms, whatever its verdict remarks.
        self.hierarchies = [view for view in status.hierarchies if health.services[view.name] != "healthy"]
        self._views = {view.name: view for view in self.hierarchies}
        self._open_reasons = {view.name: dict(enumerate(list_reasons(view))) for view in self.hierarchies}
        self._open_headlines = {
            view.name for view in self.hierarchies if headline_of(view).id != "in-service"
        }

    def add_fault(
        self, kind: str, cause: Statement, advice: Advice | None = None, nodes: Sequence[str] = ()
    ) -> Fault:
        """Add and return a fault that has no symptoms yet."""
        self.faults.append(Fault(kind, cause, advice, nodes))
        return self.faults[-1]

    def find_problems(self, *ids: str) -> list[Problem]:
        """Return the unclaimed problems that have one of `ids`, or all of them if no ID is given."""
        return [problem for problem in self._open_problems.values() if not ids or problem.id in ids]

    def find_conditions(self, *kinds: str) -> list[Problem]:
        """Return the unclaimed problems that stand for a condition of one of `kinds`."""
        return [item for item in self.find_problems() if item.condition and item.condition.kind in kinds]

    def find_reasons(self, hierarchy: HierarchyView) -> list[Saying]:
        """Return the unclaimed reasons of a hierarchy's verdict."""
        return list(self._open_reasons.get(hierarchy.name, {}).values())

    def has_headline(self, hierarchy: HierarchyView) -> bool:
        """Return whether a hierarchy has an unclaimed headline other than "in service"."""
        return hierarchy.name in self._open_headlines

    def claim_problems(self, fault: Fault, problems: Collection[Problem], *, show: bool = False) -> None:
        """Assign problems to a fault. With `show`, they become its consequences."""
        for index, problem in list(self._open_problems.items()):
            if problem in problems:
                del self._open_problems[index]
                fault.problems.append(index)
                if show:
                    fault.add_consequence(describe_problem(problem))

    def claim_reasons(
        self, fault: Fault, hierarchy: HierarchyView, matches: Callable[[Saying], bool], *, show: bool = False
    ) -> None:
        """Assign the matching reasons of a verdict to a fault. With `show`, they become its consequences."""
        reasons = self._open_reasons.get(hierarchy.name, {})
        for index, reason in list(reasons.items()):
            if matches(reason):
                del reasons[index]
                fault.reasons.setdefault(hierarchy.name, []).append(index)
                if show:
                    labelled = replace(reason, values=_with_labels(hierarchy, reason.values))
                    fault.add_consequence(describe_reason(labelled))

    def claim_headline(self, fault: Fault, hierarchy: HierarchyView, *, show: bool = False) -> None:
        """Assign a hierarchy's headline to a fault. With `show`, it becomes a consequence."""
        if self.has_headline(hierarchy):
            self._open_headlines.remove(hierarchy.name)
            fault.headlines.append(hierarchy)
            if show:
                fault.add_consequence(describe_headline(hierarchy))

    def build_entries(self) -> Iterator[CauseEntry]:
        """Yield the entry of each fault that explains a symptom."""
        for fault in self.faults:
            problems = [self._problems[index] for index in fault.problems]
            names = [view.name for view in fault.headlines]
            services = [*names, *fault.reasons, *(problem.service for problem in problems)]
            states = [hierarchy_health(self.status, view) for view in fault.headlines]
            states += ["degraded", *(problem.state for problem in problems)]
            warnings = [str(problem.values["text"]) for problem in problems if problem.id == "warning"]
            if any(problem.id == "no-arbiter" for problem in problems):  # Its warning has no problem.
                warnings += [view.text for view in self.status.conditions if view.kind == "arbiter-trouble"]
            if fault.kind in {DISK_FULL, NO_INODES}:
                warnings += self._list_space_warnings(fault, services)
            if services:
                yield CauseEntry(
                    kind=fault.kind,
                    state=min(states, key=WORST_FIRST.index),
                    services=list(dict.fromkeys(filter(None, services))),
                    nodes=list(dict.fromkeys(fault.nodes)),
                    effect=None if fault.is_complete else fault.effect or self._describe_effect(fault),
                    cause=fault.cause,
                    consequences=fault.consequences,
                    advice=fault.advice,
                    is_proved=fault.is_proved,
                    output="\n".join(fault.lines),
                    explains=Explained(
                        problems=fault.problems,
                        warnings=warnings,
                        reasons=fault.reasons,
                        tags=list(dict.fromkeys(fault.tags)),
                    ),
                )

    def _list_space_warnings(self, fault: Fault, services: Collection[str]) -> list[str]:
        """Return the warnings about the filesystem that a fault names as full."""
        own = [
            view
            for view in self.status.filesystems
            if (view.hierarchy in services if view.hierarchy else view.node in fault.nodes)
        ]
        named = [view for view in own if view.path == fault.cause.values["path"]]
        # A filesystem with several mount points is measured at only one of them.
        aliases = [view for view in own if view.hierarchy and view.is_exhausted]
        return [view.text for view in named or aliases if view.text]

    def _describe_effect(self, fault: Fault) -> Statement | None:
        """Return the most serious effect of a fault on the hierarchies, or None if it has none."""
        states = {view.name: service_state(self.status, view) for view in fault.headlines}
        if names := [name for name, state in states.items() if state == INTERRUPTED]:
            return describe_services("not-running", names)
        if names := [name for name, state in states.items() if state != SERVING]:
            return finding("maybe-down", names=names)
        views = [self._views[name] for name in fault.reasons if self._is_left_alone(fault, name)]
        if not views:
            return None
        names = [view.name for view in views]
        differing = [
            [view.nodes[node] for node in list_with_other_settings(self.status, view)] for view in views
        ]
        if all(differing):
            is_older = not any(has_own_changes(node) for nodes in differing for node in nodes)
            return finding("older-settings" if is_older else "other-settings", names=names)
        if any(list_willing(self.status, view) for view in views):
            return finding("at-risk", names=names)
        if len(views) == 1 and views[0].owner and service_state(self.status, views[0]) == SERVING:
            return finding("runs-alone", name=names[0], owner=views[0].owner)
        return describe_services("no-standby", names)

    def _is_left_alone(self, fault: Fault, name: str) -> bool:
        """Return whether a hierarchy has no ready standby, and the fault is an obstacle to one."""
        view = self._views[name]
        reasons = [list_reasons(view)[index] for index in fault.reasons[name]]
        return not has_standby(self.status, view) and any(
            reason.id in OBSTACLES and reason.values["node"] != view.owner for reason in reasons
        )


def finding(id_: str, **values: str | list[str]) -> Statement:
    """Return a statement of the section "finding"."""
    return Statement(section="finding", id=id_, values=values)


def describe_services(id_: str, names: list[str]) -> Statement:
    """Return a finding about one or several services, whose verb agrees with their number."""
    return finding(id_ if len(names) == 1 else f"{id_}-several", names=names)


def headline_of(hierarchy: HierarchyView) -> Saying:
    """Return the headline that is displayed for a hierarchy."""
    assert hierarchy.verdict is not None
    return hierarchy.verdict.headline or hierarchy.verdict


def list_reasons(hierarchy: HierarchyView) -> list[Saying]:
    """Return the reasons of a hierarchy's verdict."""
    assert hierarchy.verdict is not None
    return hierarchy.verdict.why


def first_advice(hierarchy: HierarchyView, *ids: str, node: str = "") -> Advice | None:
    """Return a verdict's first advice that has one of `ids` and concerns `node`, as far as those are given.

    The advice to test the service cures nothing, so it comes last.
    """
    assert hierarchy.verdict is not None
    matching = [
        advice
        for advice in hierarchy.verdict.advice
        if (not ids or advice.id in ids) and (not node or advice.values.get("node", node) == node)
    ]
    return min(matching, key=lambda advice: advice.id == CHECK_SERVICE.id, default=None)


def list_nodes(problem: Problem) -> list[str]:
    """Return the nodes that have a problem, as far as it names them."""
    nodes = problem.values.get("nodes") or (
        problem.condition.node if problem.condition else problem.values.get("node", [])
    )
    return [nodes] if isinstance(nodes, str) else nodes


def advice_for(problem: Problem) -> Advice | None:
    """Return the advice of a problem, or else the command that shows its details."""
    return problem.advice or (Advice(id="details", command=problem.command) if problem.command else None)


def describe_headline(hierarchy: HierarchyView) -> Statement:
    """Return a hierarchy's headline as a statement."""
    headline = headline_of(hierarchy)
    values: Values = {**_with_labels(hierarchy, headline.values), "name": hierarchy.name}
    return Statement(section="headline", id=headline.id, values=values)


def _with_labels(hierarchy: HierarchyView, values: Values) -> Values:
    """Return the values of a message with each resource named as in a cause, rather than by its tag."""
    labelled = dict(values)
    if "tag" in values:
        labelled["tag"] = find_label(hierarchy, str(values["tag"]))
    if "tags" in values:
        labelled["tags"] = [find_label(hierarchy, tag) for tag in values["tags"]]
    return labelled


def describe_reason(reason: Saying, frame: str = "", **more: str | list[str]) -> Statement:
    """Return a verdict's reason as a statement. `more` has the values of the frame."""
    values = {name: value for name, value in reason.values.items() if name != "in_sync"}  # No text has it.
    return Statement(
        section="why", id=reason.id, values=values | more, why_phrase=reason.why_phrase, frame=frame
    )


def describe_problem(problem: Problem) -> Statement:
    """Return a problem as a statement."""
    if (view := problem.condition) is None:
        return Statement(
            section="problem", id=problem.id, values=problem.values, why_phrase=problem.why_phrase
        )
    text = Saying(id="told", values={"why": view.text}, why_phrase=view.phrase)
    if problem.id == "warning":
        return describe_reason(text)
    return describe_reason(text, "on-nodes", nodes=list_nodes(problem))
