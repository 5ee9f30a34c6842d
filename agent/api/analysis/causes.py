"""Derives `health.causes`, which has one entry for each fault, from the status report and the evidence."""

from __future__ import annotations

from collections.abc import Iterator

from agent.api.reports import CauseEntry, Explained, HealthReport, Statement, StatusReport
from agent.api.reports.evidence import Evidence

_WORST_FIRST = ("down", "unknown", "degraded", "healthy")


def find_causes(status: StatusReport, health: HealthReport, _evidence: Evidence) -> list[CauseEntry]:
    """Return an entry for each fault, worst first. The hierarchies must already have verdicts."""
    entries = [*_verdict_entries(status, health), *_problem_entries(health)]
    return sorted(entries, key=lambda entry: _WORST_FIRST.index(entry.state))


def _verdict_entries(status: StatusReport, health: HealthReport) -> Iterator[CauseEntry]:
    for hierarchy in status.hierarchies:
        verdict = hierarchy.verdict
        if verdict is None or verdict.tone == "ok" or health.services[hierarchy.name] == "healthy":
            continue
        headline = verdict.headline or verdict
        yield CauseEntry(
            kind=headline.id,
            state=health.services[hierarchy.name],
            services=[hierarchy.name],
            cause=Statement(
                section="headline", id=headline.id, values={**headline.values, "name": hierarchy.name}
            ),
            consequences=[
                Statement(section="why", id=why.id, values=why.values, why_phrase=why.why_phrase)
                for why in verdict.why
            ],
            advice=next(iter(verdict.advice), None),
            explains=Explained(reasons={hierarchy.name: list(range(len(verdict.why)))}),
        )


def _problem_entries(health: HealthReport) -> Iterator[CauseEntry]:
    for index, problem in enumerate(health.problems):
        view = problem.condition
        cause = Statement(
            section="problem", id=problem.id, values=problem.values, why_phrase=problem.why_phrase
        )
        if view is not None:
            cause = Statement(section="why", id="told", values={"why": view.text}, why_phrase=view.phrase)
        yield CauseEntry(
            kind=problem.id if view is None else view.kind,
            state=problem.state,
            services=[problem.service] if problem.service else [],
            cause=cause,
            advice=problem.advice,
            explains=Explained(problems=[index], warnings=[view.text] if view else []),
        )
