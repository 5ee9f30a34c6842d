"""Renders the health state and its problems for `kage status` and `kage report`."""

from collections.abc import Collection

from agent.api.reports import HealthReport
from agent.health.health import DOWN, HEALTHY, problem_sentence
from agent.i18n import texts
from agent.terminal.language import language
from agent.terminal.screen import Cell, Row


def state_style(state: str) -> str:
    """Return the text style of a health state."""
    return {HEALTHY: "green", DOWN: "bold red"}.get(state, "yellow")


def state_name(state: str) -> str:
    """Return the name of a health state in the operator's language."""
    return texts(language()).page.get(f"health-{state}", state)


def health_rows(health: HealthReport, omit: Collection[str] = ()) -> list[Row]:
    """Render a line for each problem whose ID is not in `omit`, followed by the state of the cluster."""
    catalogue = texts(language())
    problems = [
        Row((Cell(problem_sentence(problem, language()), state_style(problem.state)),))
        for problem in health.problems
        if problem.id not in omit
    ]
    summary = catalogue.fill(catalogue.page["health"], {"state": state_name(health.state)})
    return [*problems, Row((Cell(summary, state_style(health.state)),))]
