"""`kage events`."""

from __future__ import annotations

import time
from argparse import Namespace
from collections.abc import Callable, Sequence
from functools import partial

from msgspec.structs import replace

from agent.api.analysis.event_filter import CLOCKS_DIFFER_S, LARGEST_LIMIT, Wanted, read_places, write_places
from agent.api.client import AgentClient
from agent.api.errors import NotOffered, Unreachable
from agent.api.reports import EventView, HistoryReport
from agent.cli import exits
from agent.cli.common.history_options import tell_gaps, wanted
from agent.cli.ui.language import language
from agent.cli.ui.screen import Cell, Page, Row, Screen
from agent.cli.ui.terminal import complain, print_json, print_json_line
from agent.i18n import texts

Ask = Callable[[Wanted], HistoryReport]

POLL_S = 0.5
STYLES = {"warning": "yellow", "alarm": "bold red"}


def show_events(options: Namespace) -> int:
    """The cluster's newest events, oldest first; with --follow the ones to come as well."""
    client, screen = AgentClient(options.socket), Screen.of_stdout()
    what = wanted(options, options.limit)
    ask: Ask = client.history
    try:
        report = ask(what)
    except NotOffered:
        complain("the agent here is an older version: this is what its own node noticed")
        ask = partial(_told_here, client)
        report = ask(what)
    tell_gaps(report.nodes)
    if report.left_out and what.limit == LARGEST_LIMIT:
        complain(f"{report.left_out} earlier events are left out", "name a shorter time, or --severity")
    if not options.follow and options.json:
        print_json(report.events)
        return exits.OK
    if not report.events:
        complain("no event matches", "`kage status` shows the names that --of knows" if options.of else "")
    _print(report.events, screen, json=options.json)
    if options.follow:
        _follow(ask, screen, replace(what, after=report.after, limit=LARGEST_LIMIT), json=options.json)
    return exits.OK


def events_page(events: Sequence[EventView]) -> Page:
    """One line for each event."""
    page, newest = [], dict[str, float]()  # of each node
    for event in events:
        others = (at for node, at in newest.items() if node != event.node)
        page.append(Row(_line(event, unordered=event.time - max(others, default=0.0) < CLOCKS_DIFFER_S)))
        newest[event.node] = event.time
    return page


def _told_here(client: AgentClient, what: Wanted) -> HistoryReport:
    """The same from an agent of an older version: what its node noticed."""
    newest = max(read_places(what.after).values(), default=0)
    events = client.events(what.limit, newest)
    return HistoryReport(
        events=[each for each in events if what.is_event(each)],
        left_out=0,
        nodes=[],
        after=write_places({each.node: each.id for each in events}) or what.after,
    )


def _line(event: EventView, *, unordered: bool) -> tuple[Cell, ...]:
    at = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(event.time))
    style = STYLES.get(event.severity, "")
    subject = " ".join(part for part in (event.hierarchy, event.tag, event.peer) if part)
    text = texts(language()).event(event.phrase, event.text)
    took = "" if event.took_ms is None or str(event.took_ms) in text.split() else f" ({event.took_ms} ms)"
    return (
        Cell(f"{at}.{int(event.time * 1000) % 1000:03d}{'~' if unordered else ' '} ", "dim"),
        Cell(f"{event.severity:<7}  ", style),
        Cell(f"{event.node}  "),
        Cell(f"{event.kind}  ", "bold"),
        Cell(f"{subject}: " if subject else ""),
        Cell(text, style),
        Cell(took, "dim"),
    )


def _follow(ask: Ask, screen: Screen, what: Wanted, *, json: bool) -> None:
    """Until Ctrl-C; an agent that goes away is waited for."""
    away = False
    while True:
        time.sleep(POLL_S)
        try:
            report = ask(what)
        except Unreachable as exc:
            if not away:
                complain(f"{exc.text}; waiting for it", exc.hint)
            away = True
            continue
        away = False
        if report.events:
            _print(report.events, screen, json=json)
        what = replace(what, after=report.after)


def _print(events: Sequence[EventView], screen: Screen, *, json: bool) -> None:
    if not json:
        screen.show(events_page(events))
        return
    for event in events:
        print_json_line(event)
