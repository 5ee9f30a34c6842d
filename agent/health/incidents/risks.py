"""Finds the faults with which one more failure may stop a running hierarchy, whatever its standbys report."""

from collections.abc import Iterator, Sequence

from agent.api.reports import HierarchyView, StatusReport
from agent.api.reports.condition_view import ConditionView
from agent.core.text.phrases import Phrase, message
from agent.health.incidents.faults import Fault, FaultKind
from agent.health.service_state import interrupts_service, lacks_arbiter, list_impaired
from agent.i18n import LANGUAGES, texts
from agent.notify.conditions import find_endangering_task


def with_translations(phrase: Phrase) -> Phrase:
    """Return a phrase with its text in each language, for a peer whose release does not know its ID."""
    return Phrase({**phrase, **{language: texts(language).render(phrase) for language in LANGUAGES}})


def find_risks(
    status: StatusReport, hierarchy: HierarchyView, conditions: Sequence[ConditionView]
) -> Iterator[Fault]:
    """Yield the risks of a hierarchy that serves its clients. `conditions` are those of the other nodes."""
    owner = hierarchy.owner or ""
    if hierarchy.maintenance is not None or len(hierarchy.nodes) < 2:
        return
    if lacks_arbiter(status, owner):  # The owner would self-fence if it lost the vote of a node.
        yield _describe(FaultKind.ACCESS, owner, message("incident-no-arbiter", node=owner))
    for tag in list_impaired(hierarchy):
        if interrupts_service(hierarchy.resources, [tag]):
            yield _describe(
                FaultKind.IMPAIRMENT, owner, message("incident-resource-failed", tag=tag, node=owner)
            )
    on_duty = {
        node.name for node in status.nodes if node.name in hierarchy.nodes and node.maintenance is None
    }
    for view in (*status.conditions, *conditions):
        task = find_endangering_task(view)
        if task and view.node in on_duty and _concerns(view, hierarchy):
            why = with_translations(message("incident-task-failing", task=task, node=view.node))
            yield _describe(FaultKind.TASK, view.node, why)


def _concerns(view: ConditionView, hierarchy: HierarchyView) -> bool:
    """Return whether a failing task belongs to the agent, or to one of a hierarchy's resources."""
    tag = (view.phrase or {}).get("tag")
    return tag is None or any(resource.tag == tag for resource in hierarchy.resources)


def _describe(kind: FaultKind, node: str, why: Phrase) -> Fault:
    return Fault(kind, node, Phrase({**why, "risk": kind.value}))
