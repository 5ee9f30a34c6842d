"""Renders the steps of a timeline or a plan as a Gantt chart."""

from collections.abc import Sequence

from agent.api.reports import TimelineStep
from agent.terminal.screen import Cell, Grid

MAX_NAME_WIDTH = 30
MIN_CHART_WIDTH = 10


def bar_chart(steps: Sequence[TimelineStep], total_ms: int, *, width: int, bar: str) -> Grid:
    """Render timeline steps as a Gantt chart that fits `width` columns, drawn with the character `bar`."""
    name_width = min(MAX_NAME_WIDTH, max((len(step.name) for step in steps), default=0))
    chart_width = max(MIN_CHART_WIDTH, width - name_width - len("100000 ms timed-out") - 8)
    span_ms = max([total_ms, 1, *(step.start_ms + step.length_ms for step in steps)])
    return Grid([_row(step, chart_width, span_ms, bar) for step in steps], indent=2)


def _row(step: TimelineStep, chart_width: int, span_ms: int, bar: str) -> tuple[Cell, ...]:
    # In a plan, a step that is already running has begun before the chart.
    start = min(chart_width - 1, max(0, step.start_ms) * chart_width // span_ms)
    length = min(chart_width - start, max(1, round(step.length_ms * chart_width / span_ms)))
    succeeded = step.outcome == "ok"
    chart = (" " * start + bar * length).ljust(chart_width)
    duration = f"{step.length_ms:>6} ms" + ("" if succeeded else f" {step.outcome}")
    return (
        Cell(step.name),
        Cell(chart, "cyan" if succeeded else "red"),
        Cell(duration, "" if succeeded else "red"),
    )
