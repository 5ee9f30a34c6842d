"""What drills measured: told in the events of all nodes, and kept as reports with a picture."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from agent.api.analysis.timeline_svg import Bar, PictureRow, draw
from agent.api.reports import DrilledHierarchy, DrillReport, DrillsReport, PlanWanted
from agent.api.views.events import drill_notices, seconds
from agent.api.views.plan import incident
from agent.core.effects import Notice
from agent.core.messages import BringInService
from agent.runtime.context import ServiceContext
from agent.runtime.result import Result
from agent.services.drill_store import DrillBook
from agent.services.drills import Drilling

LONGEST = 110  # characters of a line in the picture

_log = logging.getLogger(__name__)


class Drills:
    """Of one agent."""

    def __init__(
        self,
        context: ServiceContext,
        drilling: Drilling,
        book: DrillBook,
        add_notice: Callable[[Notice], None],
    ) -> None:
        self._context, self._book, self._add_notice = context, book, add_notice
        self._drilling = drilling

    async def start(self, wanted: PlanWanted, user: str) -> Result:
        """Start a drill. A switchover is an ordinary command; every other drill injects a fault."""
        happens = incident(wanted)
        if isinstance(happens, BringInService):
            answer = await self._context.submit(happens, user)
            return Result.from_answer(answer.accepted, answer.text)
        return await self._drilling.begin(wanted.event, wanted.name, user)

    async def keep(self, report: DrillReport, user: str) -> DrillReport:
        """The same, with where it lies; `picture` stays empty where the disk doesn't take it."""
        report = replace(report, node=self._context.me, user=user)
        for each in drill_notices(report, self._context.clock.boottime_ms()):
            self._add_notice(each)
        path = self._book.place(report.event)
        kept = replace(report, picture=str(path))
        try:
            await self._book.keep(path, drill_picture(kept), msgspec.json.encode(kept))
        except OSError as error:
            _log.warning("the report of a drill isn't kept: %s: %s", path, error.strerror)
            return report
        return kept

    async def all(self) -> DrillsReport:
        """Those of every node, the newest first."""
        known = await self._book.all()
        drills = [each for each in map(_read, known.reports) if each is not None]
        drills.sort(key=lambda each: each.start_time, reverse=True)
        return DrillsReport(drills=drills, silent=known.silent)


def _read(report: bytes) -> DrillReport | None:
    try:
        return msgspec.json.decode(report, type=DrillReport)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return None  # another version's, or cut off


def drill_picture(report: DrillReport) -> str:
    """Each step as it was planned, and below that as it went."""
    rows = [row for each in report.hierarchies for row in _rows(each)]
    at = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(report.start_time))
    client = "" if report.client_out_ms is None else seconds(report.client_out_ms)
    story = (
        f"{at}, on {report.node}, asked for by {report.user or 'an operator'}.",
        client and f"A client got no answer for {client}.",
    )
    return draw(
        f"Drill: {report.event} {report.name}", story, rows, "Above, hollow: planned. Below, solid: measured."
    )


def _rows(drilled: DrilledHierarchy) -> list[PictureRow]:
    planned, timeline = drilled.planned, drilled.timeline
    bars = dict[str, list[Bar]]()
    for each in planned.steps:
        bars.setdefault(each.name, []).append(Bar(each.start_ms, each.length_ms, planned=True))
    for step in timeline.steps if timeline is not None else ():
        bars.setdefault(step.name, []).append(Bar(step.start_ms, step.length_ms))
    compared = f"out of service for {seconds(drilled.out_ms)}, planned {seconds(planned.out_ms)}"
    heading = f"{drilled.text}: {compared}"
    return [PictureRow(heading[:LONGEST]), *(PictureRow(name, its) for name, its in bars.items())]
