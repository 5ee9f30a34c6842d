"""`kage events`: show or follow the merged event log of all nodes."""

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
    """Run `kage events`: show the most recent events, oldest first, and then new ones with `--follow`."""
    client, screen = AgentClient(options.socket), Screen.of_stdout()
    query = wanted(options, options.limit)
    fetch: Ask = client.history
    try:
        report = fetch(query)
    except NotOffered:
        complain("the local agent is an older version, so only the events of this node are shown")
        fetch = partial(_told_here, client)
        report = fetch(query)
    tell_gaps(report.nodes)
    if report.left_out and query.limit == LARGEST_LIMIT:
        complain(f"{report.left_out} earlier events were omitted", "narrow the time range, or use --severity")
    if not options.follow and options.json:
        print_json(report.events)
        return exits.OK
    if not report.events:
        complain(
            "no matching events", "`kage status` lists the names that --of accepts" if options.of else ""
        )
    _print(report.events, screen, json=options.json)
    if options.follow:
        _follow(fetch, screen, replace(query, after=report.after, limit=LARGEST_LIMIT), json=options.json)
    return exits.OK


def events_page(events: Sequence[EventView]) -> Page:
    """Render one line for each event.

    An event is marked with "~" if it follows another node's event so closely that clock skew may have
    reversed their order.
    """
    page, newest = [], dict[str, float]()  # `newest` holds the time of each node's latest event.
    for event in events:
        others = (timestamp for node, timestamp in newest.items() if node != event.node)
        page.append(Row(_line(event, unordered=event.time - max(others, default=0.0) < CLOCKS_DIFFER_S)))
        newest[event.node] = event.time
    return page


def _told_here(client: AgentClient, what: Wanted) -> HistoryReport:
    """Fetch only the local node's events, for an older agent that has no cluster-wide history endpoint."""
    newest = max(read_places(what.after).values(), default=0)
    events = client.events(what.limit, newest)
    return HistoryReport(
        events=[event for event in events if what.is_event(event)],
        left_out=0,
        nodes=[],
        after=write_places({event.node: event.id for event in events}) or what.after,
    )


def _line(event: EventView, *, unordered: bool) -> tuple[Cell, ...]:
    timestamp = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(event.time))
    style = STYLES.get(event.severity, "")
    subject = " ".join(part for part in (event.hierarchy, event.tag, event.peer) if part)
    text = texts(language()).event(event.phrase, event.text)
    duration = "" if event.took_ms is None or str(event.took_ms) in text.split() else f" ({event.took_ms} ms)"
    return (
        Cell(f"{timestamp}.{int(event.time * 1000) % 1000:03d}{'~' if unordered else ' '} ", "dim"),
        Cell(f"{event.severity:<7}  ", style),
        Cell(f"{event.node}  "),
        Cell(f"{event.kind}  ", "bold"),
        Cell(f"{subject}: " if subject else ""),
        Cell(text, style),
        Cell(duration, "dim"),
    )


def _follow(ask: Ask, screen: Screen, what: Wanted, *, json: bool) -> None:
    """Poll for new events and print them until Ctrl-C, retrying while the agent is unreachable."""
    unreachable = False
    while True:
        time.sleep(POLL_S)
        try:
            report = ask(what)
        except Unreachable as exc:
            if not unreachable:
                complain(f"{exc.text}; retrying until the agent responds", exc.hint)
            unreachable = True
            continue
        unreachable = False
        if report.events:
            _print(report.events, screen, json=json)
        what = replace(what, after=report.after)


def _print(events: Sequence[EventView], screen: Screen, *, json: bool) -> None:
    if not json:
        screen.show(events_page(events))
        return
    for event in events:
        print_json_line(event)
