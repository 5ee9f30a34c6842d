"""`kage events`: show or follow the merged event log of all nodes."""

import time
from argparse import Namespace
from collections.abc import Sequence

from msgspec.structs import replace

from agent.api.client import AgentClient
from agent.api.errors import Unreachable
from agent.api.event_filter import CLOCK_SKEW_S, MAX_LIMIT, HistoryQuery
from agent.api.reports import EventView
from agent.cli.common.history_options import filter_from_options, warn_about_gaps
from agent.i18n import texts
from agent.terminal import exits
from agent.terminal.language import language
from agent.terminal.output import print_error, print_json, print_json_line
from agent.terminal.screen import Cell, Page, Row, Screen

POLL_INTERVAL_S = 0.5
STYLES = {"warning": "yellow", "alarm": "bold red"}


def show_events(options: Namespace) -> int:
    """Run `kage events`: show the most recent events, oldest first, and then new ones with `--follow`."""
    client, screen = AgentClient(options.socket), Screen.for_stdout()
    query = filter_from_options(options, options.limit)
    report = client.history(query)
    warn_about_gaps(report.nodes)
    if report.left_out and query.limit == MAX_LIMIT:
        print_error(
            f"{report.left_out} earlier events were omitted",
            "to see the omitted events, narrow the time range or filter with --severity",
        )
    if not options.follow and options.json:
        print_json(report.events)
        return exits.OK
    if not report.events:
        print_error(
            "no matching events", "`kage status` lists the names that --of accepts" if options.of else ""
        )
    _print(report.events, screen, json=options.json)
    if options.follow:
        _follow(client, screen, replace(query, after=report.after, limit=MAX_LIMIT), json=options.json)
    return exits.OK


def events_page(events: Sequence[EventView]) -> Page:
    """Render one line for each event.

    An event is marked with "~" if it follows another node's event so closely that clock skew may have
    reversed their order.
    """
    page, newest = [], dict[str, float]()  # `newest` holds the time of each node's latest event.
    for event in events:
        others = (timestamp for node, timestamp in newest.items() if node != event.node)
        page.append(Row(_line(event, unordered=event.time - max(others, default=0.0) < CLOCK_SKEW_S)))
        newest[event.node] = event.time
    return page


def _line(event: EventView, *, unordered: bool) -> tuple[Cell, ...]:
    timestamp = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(event.time))
    style = STYLES.get(event.severity, "")
    subject = " ".join(part for part in (event.hierarchy, event.tag, event.peer) if part)
    text = texts(language()).render_event(event.phrase, event.text)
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


def _follow(client: AgentClient, screen: Screen, query: HistoryQuery, *, json: bool) -> None:
    """Poll for new events and print them until Ctrl-C, retrying while the agent is unreachable."""
    unreachable = False
    while True:
        time.sleep(POLL_INTERVAL_S)
        try:
            report = client.history(query)
        except Unreachable as exc:
            if not unreachable:
                print_error(f"{exc.text}; retrying until the agent responds", exc.hint)
            unreachable = True
            continue
        unreachable = False
        if report.events:
            _print(report.events, screen, json=json)
        query = replace(query, after=report.after)


def _print(events: Sequence[EventView], screen: Screen, *, json: bool) -> None:
    if not json:
        screen.show(events_page(events))
        return
    for event in events:
        print_json_line(event)
