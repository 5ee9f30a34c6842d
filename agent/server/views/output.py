"""Adds the output of applications, scripts and checks to the sentences of the reports for an operator.

The agent builds every report without that output in its sentences (`agent.core.text.output`), because it also
words its incidents and events from those reports.
"""

from collections.abc import Callable

from msgspec.structs import replace

from agent.api.reports import HierarchyOnNode, HierarchyView, ReadyView, ResourceOnNode, ShortfallView
from agent.api.reports.balancers import PoolMemberView, PoolReport
from agent.api.reports.condition_view import ConditionView
from agent.api.reports.evidence import Evidence
from agent.api.reports.pools import PoolShown
from agent.core.text.output import find_output, join_output, reveal_output
from agent.core.text.phrases import message
from agent.i18n import in_english, texts


def reveal_hierarchy(view: HierarchyView) -> HierarchyView:
    """Return the status of a hierarchy with the output in its reasons."""
    view = _map_resources(
        view,
        lambda state: replace(state, why=join_output(state.why, state.output)) if state.output else state,
    )
    return replace(view, nodes={name: _reveal_node(state) for name, state in view.nodes.items()})


def conceal_hierarchy(view: HierarchyView) -> HierarchyView:
    """Return the status of a hierarchy without the texts of progress, which may be lines of a log."""
    omitted = in_english(message("omitted"))
    return _map_resources(view, lambda state: replace(state, progress=omitted) if state.progress else state)


def reveal_condition(view: ConditionView) -> ConditionView:
    """Return a condition with the output in its text."""
    if not (output := find_output(view.phrase)):
        return view
    phrase = reveal_output(view.phrase)
    return replace(view, phrase=phrase, text=texts().render(phrase, join_output(view.text, output)))


def reveal_evidence(evidence: Evidence) -> Evidence:
    """Return the evidence for the health state with the output in its texts."""
    conditions = [reveal_condition(view) for view in evidence.conditions]
    return replace(
        evidence,
        conditions=conditions,
        pools=[reveal_pool(pool) for pool in evidence.pools],
        balancers=[reveal_backends(report) for report in evidence.balancers],
    )


def reveal_backends(report: PoolReport) -> PoolReport:
    """Return the status of a load balancer's pool with the responses of the backends in their reasons."""

    def reveal(backend: PoolMemberView) -> PoolMemberView:
        return replace(backend, why=join_output(backend.why, backend.output)) if backend.output else backend

    nodes = {
        name: replace(pool, members=list(map(reveal, pool.members))) for name, pool in report.nodes.items()
    }
    return replace(report, nodes=nodes)


def reveal_pool(pool: PoolShown) -> PoolShown:
    """Return the status of a managed pool with the output in the reasons of its instances."""
    instances = [replace(item, why=join_output(item.why, item.output)) for item in pool.instances]
    return replace(pool, instances=instances)


def reveal_readiness(view: ReadyView) -> ReadyView:
    """Return the readiness of a hierarchy's standbys with the output in their findings."""

    def reveal(findings: list[ShortfallView]) -> list[ShortfallView]:
        return [replace(found, problem=join_output(found.problem, found.output)) for found in findings]

    standbys = [
        replace(
            standby,
            shortfalls=reveal(standby.shortfalls),
            notes=reveal(standby.notes),
            why_unknown=join_output(standby.why_unknown, standby.output),
        )
        for standby in view.standbys
    ]
    return replace(view, standbys=standbys)


def _reveal_node(state: HierarchyOnNode) -> HierarchyOnNode:
    if not find_output([state.why_not_phrase, state.shortfall_phrases]):
        return state
    problems = zip(state.shortfalls, state.shortfall_phrases, strict=True)
    return replace(
        state,
        why_not=join_output(state.why_not, find_output(state.why_not_phrase)),
        why_not_phrase=reveal_output(state.why_not_phrase),
        shortfalls=[join_output(text, find_output(phrase)) for text, phrase in problems],
        shortfall_phrases=reveal_output(state.shortfall_phrases),
    )


def _map_resources(view: HierarchyView, convert: Callable[[ResourceOnNode], ResourceOnNode]) -> HierarchyView:
    resources = [
        replace(resource, nodes={name: convert(state) for name, state in resource.nodes.items()})
        for resource in view.resources
    ]
    return replace(view, resources=resources)
