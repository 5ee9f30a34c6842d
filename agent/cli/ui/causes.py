"""Renders `health.causes` for `kage status`, and removes from a report what those entries already say."""

from collections.abc import Sequence

from msgspec.structs import replace

from agent.api.reports import Advice, CauseEntry, HierarchyView, StatusReport
from agent.cli.ui.health import state_name, state_style
from agent.health.causes.cause_text import cause_sentence, statement_text
from agent.health.verdict import advice_text
from agent.i18n import texts
from agent.terminal.language import language
from agent.terminal.screen import Cell, Row

# This advice states its own condition, and offers a way out if the entry's advice cannot be followed.
_LAST_RESORTS = frozenset({"force-quorum", "owner-off", "abandon-operation", "ignore-order"})
# This advice only guesses where to look for a cause, so an entry's own advice supersedes it.
_GUESSES = frozenset({"shared-cause", "repair-client-path", "inconclusive"})


def cause_rows(entry: CauseEntry, seen_from: str, max_consequences: int | None = None) -> list[Row]:
    """Render the sentence of an entry, followed by its advice, its evidence and its consequences."""
    catalogue = texts(language())
    state = state_name(entry.state).capitalize()
    line = catalogue.fill(
        catalogue.page["first-line"], {"state": state, "text": cause_sentence(entry, language())}
    )
    rows = [Row((Cell(line, state_style(entry.state)),))]
    if entry.advice is not None:
        rows.append(Row((Cell(advice_text(entry.advice, seen_from, language()), "bold"),), indent=2))
    rows += [Row((Cell(f"> {text}"),), indent=2) for text in entry.output.split("\n") if text]
    consequences = (statement_text(item, language()) for item in entry.consequences[:max_consequences])
    return [*rows, *(Row((Cell(f"- {text}"),), indent=2) for text in consequences)]


def list_last_resorts(report: StatusReport, entries: Sequence[CauseEntry]) -> list[Advice]:
    """Return the verdicts' advice for the case that the advice of the entries does not help."""
    given = [entry.advice for entry in entries]
    found = list[Advice]()
    for view in report.hierarchies:
        for advice in view.verdict.advice if view.verdict else ():
            if advice.id in _LAST_RESORTS and advice not in given and advice not in found:
                found.append(advice)
    return found


def without_guesses(report: StatusReport, entries: Sequence[CauseEntry]) -> StatusReport:
    """Return a report without the verdicts' guesses about the resources that `entries` advise on."""
    advised = {tag for entry in entries if entry.advice for tag in entry.explains.tags}

    def is_superseded(advice: Advice) -> bool:
        tags = advice.values.get("tags") or [str(advice.values.get("tag"))]
        return advice.id in _GUESSES and advised.issuperset(tags)

    hierarchies = list[HierarchyView]()
    for view in report.hierarchies:
        verdict = view.verdict
        if verdict is not None:
            verdict = replace(verdict, advice=[item for item in verdict.advice if not is_superseded(item)])
        hierarchies.append(replace(view, verdict=verdict))
    return replace(report, hierarchies=hierarchies)


def without_explained(report: StatusReport, entries: Sequence[CauseEntry]) -> StatusReport:
    """Return a report without the warnings, reasons, errors and advice that `entries` account for."""
    warnings = {text for entry in entries for text in entry.explains.warnings}
    return replace(
        report,
        warnings=[text for text in report.warnings if text not in warnings],
        hierarchies=[_fold_hierarchy(view, entries) for view in report.hierarchies],
    )


def _fold_hierarchy(view: HierarchyView, entries: Sequence[CauseEntry]) -> HierarchyView:
    explained = [entry.explains for entry in entries if view.name in entry.services]
    if not explained or view.verdict is None:
        return view
    indexes = {index for part in explained for index in part.reasons.get(view.name, ())}
    tags = {tag for part in explained for tag in part.tags}
    return replace(
        view,
        verdict=replace(
            view.verdict,
            why=[reason for index, reason in enumerate(view.verdict.why) if index not in indexes],
            advice=[],
        ),
        resources=[
            replace(item, nodes={node: replace(state, why="") for node, state in item.nodes.items()})
            if item.tag in tags
            else item
            for item in view.resources
        ],
        client_paths=[path for path in view.client_paths if path.tag not in tags],
    )
