"""`kage timeline`: how failovers and moves went, each step as a bar."""

from __future__ import annotations

import time
from argparse import Namespace
from collections.abc import Sequence

from agent.api.client import AgentClient
from agent.api.errors import NotOffered
from agent.api.reports import TimelineReport, TimelinesReport, TimelineStep
from agent.cli import exits
from agent.cli.common.history_options import tell_gaps, wanted
from agent.cli.ui.language import language
from agent.cli.ui.screen import Cell, Grid, Page, Row, Screen
from agent.cli.ui.terminal import print_json
from agent.core.phrases import say
from agent.i18n import texts

WIDEST_NAME = 30
SMALLEST_BAR = 10


def show_timelines(options: Namespace) -> int:
    """The cluster's newest timelines, newest first."""
    client, screen = AgentClient(options.socket), Screen.of_stdout()
    what = wanted(options, options.last)
    try:
        report = client.all_timelines(what)
    except NotOffered:
        told = [each for each in client.timelines(what.limit) if what.is_timeline(each)]
        report = TimelinesReport(timelines=told, nodes=[])
    timelines = report.timelines
    tell_gaps(report.nodes)
    if options.json:
        print_json(timelines)
    else:
        screen.show(timelines_page(timelines, width=screen.width, bar="█" if screen.terminal else "#"))
    return exits.OK


def timelines_page(timelines: Sequence[TimelineReport], *, width: int, bar: str) -> Page:
    """A heading and the bars of each."""
    page: list[Grid | Row] = []
    for timeline in timelines:
        page += [Row(), *_heading(timeline), bars(timeline.steps, timeline.total_ms, width=width, bar=bar)]
    return page[1:] or [Row((Cell(texts(language()).tell(say("no-timeline")), "dim"),))]


def _heading(timeline: TimelineReport) -> list[Row]:
    at = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(timeline.start_time))
    style, words = "green" if timeline.complete else "bold red", texts(language())
    cause = say(f"cause-{timeline.cause}", hierarchy=timeline.hierarchy, node=timeline.node)
    total = words.tell(
        say("timeline-complete" if timeline.complete else "timeline-open", ms=timeline.total_ms)
    )
    lines = [
        Row((Cell(words.tell(cause, timeline.hierarchy), "bold"), Cell(f"  {at}  "), Cell(total, style)))
    ]
    why = words.event(say(f"reason-{timeline.reason}"), timeline.why)
    return [*lines, Row((Cell(why),), indent=2)] if timeline.why else lines


def bars(steps: Sequence[TimelineStep], total_ms: int, *, width: int, bar: str) -> Grid:
    """One line for each step."""
    names = min(WIDEST_NAME, max((len(step.name) for step in steps), default=0))
    room = max(SMALLEST_BAR, width - names - len("100000 ms timed-out") - 8)
    whole_ms = max([total_ms, 1, *(step.start_ms + step.length_ms for step in steps)])
    return Grid([_row(step, room, whole_ms, bar) for step in steps], indent=2)


def _row(step: TimelineStep, room: int, whole_ms: int, bar: str) -> tuple[Cell, ...]:
    start = min(room - 1, step.start_ms * room // whole_ms)
    length = min(room - start, max(1, round(step.length_ms * room / whole_ms)))
    good = step.outcome == "ok"
    picture = (" " * start + bar * length).ljust(room)
    took = f"{step.length_ms:>6} ms" + ("" if good else f" {step.outcome}")
    return Cell(step.name), Cell(picture, "cyan" if good else "red"), Cell(took, "" if good else "red")
