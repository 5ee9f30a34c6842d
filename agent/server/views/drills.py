"""Starts drills (live failure tests) and records their results as events, reports and charts."""

import logging
import time
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from agent.api.reports import DrilledHierarchy, DrillReport, DrillsReport, DrillWanted
from agent.core.effects import Notice
from agent.core.ids import NodeId
from agent.core.text.durations import format_measured_ms
from agent.decoding import decode_json
from agent.health.history.timeline_svg import Bar, ChartRow, draw_chart
from agent.runtime.context import ServiceContext
from agent.runtime.result import Result
from agent.server.views.events import drill_notices
from agent.services.drills.runner import DrillOptions, DrillRunner
from agent.services.drills.store import DrillStore

MAX_HEADING_LENGTH = 110  # Maximum number of characters in a heading of the chart.

_log = logging.getLogger(__name__)


class Drills:
    """The API's interface for starting drills (live failure tests) and storing their reports."""

    def __init__(
        self,
        context: ServiceContext,
        runner: DrillRunner,
        store: DrillStore,
        add_notice: Callable[[Notice], None],
    ) -> None:
        self._context, self._store, self._add_notice = context, store, add_notice
        self._runner = runner

    async def start(self, request: DrillWanted, user: str) -> Result:
        """Start a drill on behalf of `user`."""
        options = DrillOptions(
            node=None if request.node is None else NodeId(request.node),
            force=request.force,
            back=request.back,
            timeout_ms=request.timeout_ms,
            hold_ms=request.hold_ms,
        )
        return await self._runner.start(request.event, request.name, user, options)

    async def run(self) -> None:
        """Undo the drills that affected this node and that their client has not undone, until cancelled."""
        await self._runner.cleanup.run()

    async def save_report(self, report: DrillReport, user: str) -> DrillReport:
        """Log a drill's results as events, and store its report and SVG chart on this node.

        Return the report with the node, the user and the chart's path filled in. If the files cannot be
        written, `picture` stays empty.
        """
        report = replace(report, node=self._context.me, user=user)
        for notice in drill_notices(report, self._context.clock.boottime_ms()):
            self._add_notice(notice)
        path = self._store.new_svg_path(report.event)
        stored = replace(report, picture=str(path))
        try:
            await self._store.save(path, drill_chart(stored), msgspec.json.encode(stored))
        except OSError as error:
            _log.warning("cannot save the drill report to %s: %s", path, error.strerror)
            return report
        return stored

    async def all(self) -> DrillsReport:
        """Return the drill reports stored on all nodes, newest first."""
        stored = await self._store.collect()
        drills = [drill for drill in map(_decode_report, stored.reports) if drill is not None]
        drills.sort(key=lambda drill: drill.start_time, reverse=True)
        return DrillsReport(drills=drills, silent=stored.errors)


def _decode_report(report: bytes) -> DrillReport | None:
    try:
        return decode_json(report, type=DrillReport)
    except msgspec.MsgspecError, UnicodeDecodeError:
        return None  # The report is truncated, or was written by an incompatible version.


def drill_chart(report: DrillReport) -> str:
    """Render a drill report as an SVG Gantt chart, with each step's planned bar above its measured bar."""
    rows = [row for hierarchy in report.hierarchies for row in _rows(hierarchy)]
    at = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(report.start_time))
    client = "" if report.client_out_ms is None else format_measured_ms(report.client_out_ms)
    subtitles = (
        f"Run at {at} on {report.node}, requested by {report.user or 'an operator'}.",
        client and f"The test client received no response for {client}.",
    )
    return draw_chart(
        f"Drill: {report.event} {report.name}",
        subtitles,
        rows,
        "Hollow upper bars show the planned times. Solid lower bars show the measured times.",
    )


def _rows(drilled: DrilledHierarchy) -> list[ChartRow]:
    planned, timeline = drilled.planned, drilled.timeline
    bars = dict[str, list[Bar]]()
    for planned_step in planned.steps:
        bars.setdefault(planned_step.name, []).append(
            Bar(planned_step.start_ms, planned_step.length_ms, planned=True)
        )
    for step in timeline.steps if timeline is not None else ():
        bars.setdefault(step.name, []).append(Bar(step.start_ms, step.length_ms))
    predicted = format_measured_ms(planned.out_ms)
    compared = f"out of service for {format_measured_ms(drilled.out_ms)} (predicted: {predicted})"
    heading = f"{drilled.text}: {compared}"
    return [
        ChartRow(heading[:MAX_HEADING_LENGTH]),
        *(ChartRow(name, step_bars) for name, step_bars in bars.items()),
    ]
