"""`kage status`, `kage status NAME` and `kage nodes`."""

from __future__ import annotations

import time
from argparse import Namespace
from collections.abc import Sequence

from msgspec.structs import replace

from agent.api.analysis.event_filter import Wanted
from agent.api.analysis.lookup import named
from agent.api.client import AgentClient
from agent.api.errors import ApiError, NotOffered
from agent.api.reports import EventView, HierarchyView, StatusReport, TimelineReport
from agent.api.reports.mirrors import MirrorReport
from agent.cli import exits
from agent.cli.show.events import events_page
from agent.cli.show.timeline import timelines_page
from agent.cli.ui.pool_warnings import of_balancers, run_pools, troubles, whole
from agent.cli.ui.screen import Cell, Grid, Page, Row, Screen, drawing
from agent.cli.ui.status import lacks_copies, nodes_page, status_page
from agent.cli.ui.terminal import complain, print_json, say
from agent.core.enums import Reason
from agent.system.text import plain

REFRESH_S = 0.25
LAST_EVENTS = 10  # of a hierarchy that is shown in full
RENEWED = {Reason.ARBITER_BOUND.word, Reason.PROMISED.word}  # votes, which an owner that lives keeps


def show_status(options: Namespace) -> int:
    """The cluster as this node sees it, or one hierarchy of it in full; once or until Ctrl-C."""
    client, screen = AgentClient(options.socket), Screen.of_stdout()
    if options.watch:
        return _watch(client, screen, options.name, json=options.json)
    report = whole(client, _about(client.status(), options.name))
    if options.json:
        print_json(report)
        return exits.OK
    others = [] if options.name else [*of_balancers(client, report), *troubles(report)]
    page = status_page(report, terminal=screen.terminal, mirrors=_incomplete(client, report), troubles=others)
    screen.show([*page, *_in_full(client, screen, report.hierarchies[0])] if options.name else page)
    return exits.OK


def explain(options: Namespace) -> int:
    """Why a hierarchy runs where it does, and not on the other nodes."""
    told = AgentClient(options.socket).explain(options.name)
    if options.json:
        print_json(told)
        return exits.OK
    width = max(len(each.node) for each in told)
    for each in told:
        unless = "unless that is renewed" if each.reason in RENEWED else "at most"
        left = f", for {each.left_ms / 1_000:.1f} s {unless}" if each.left_ms is not None else ""
        say(plain(f"{each.node:<{width}}  {each.why}{left}"))
    return exits.OK


def _about(report: StatusReport, name: str | None) -> StatusReport:
    """The same with that hierarchy alone; raises ApiError if there is none."""
    return report if name is None else replace(report, hierarchies=[named(report, name)])


def _in_full(client: AgentClient, screen: Screen, hierarchy: HierarchyView) -> Page:
    wanted = Wanted(of=hierarchy.name, limit=LAST_EVENTS)
    try:
        events = client.history(wanted).events
        moves = client.all_timelines(replace(wanted, limit=1)).timelines
    except NotOffered:
        events, moves = [], []
    return hierarchy_page(hierarchy, moves, events, width=screen.width, bar="█" if screen.terminal else "#")


def _incomplete(client: AgentClient, report: StatusReport) -> list[MirrorReport]:
    """How far copies are; nodes are asked only where one isn't whole."""
    if not any(lacks_copies(hierarchy) for hierarchy in report.hierarchies):
        return []
    try:
        return client.mirrors()
    except ApiError:  # the status says that they aren't whole; `kage mirror status` says why it can't tell
        return []


def show_nodes(options: Namespace) -> int:
    """All that is known of nodes and comm paths."""
    client, screen = AgentClient(options.socket), Screen.of_stdout()
    report = client.status()
    if options.json:
        print_json(report.nodes)
    else:
        screen.show(nodes_page(report, terminal=screen.terminal, pools=run_pools(client)))
    return exits.OK


def _watch(client: AgentClient, screen: Screen, name: str | None, *, json: bool) -> int:
    if json or not screen.terminal:
        complain("status --watch draws on a terminal", "scripts may run `kage status --json` again and again")
        return exits.USAGE
    from rich.live import Live  # noqa: PLC0415 (only where something is drawn)

    _about(client.status(), name)  # fails at once if there is none; later an agent is waited for
    try:
        with Live(console=screen.console(), screen=True, auto_refresh=False) as live:
            while True:
                live.update(drawing(_look(client, name)), refresh=True)
                time.sleep(REFRESH_S)
    except KeyboardInterrupt:
        return exits.OK


def _look(client: AgentClient, name: str | None) -> Page:
    try:
        report = _about(client.status(), name)
        return status_page(report, terminal=True, mirrors=_incomplete(client, report))
    except ApiError as exc:
        return [Row((Cell(exc.text, "bold red"),)), Row((Cell(f"hint: {exc.hint}"),))]


def hierarchy_page(
    hierarchy: HierarchyView,
    moves: Sequence[TimelineReport],
    events: Sequence[EventView],
    *,
    width: int,
    bar: str,
) -> Page:
    """Below the page of `kage status`."""
    page: list[Grid | Row] = [Row(), _nodes(hierarchy), Row(), _resources(hierarchy)]
    if hierarchy.authority is not None:
        votes = [
            (Cell(voter), Cell(vote.candidate or "-"), Cell(str(vote.term)))
            for voter, vote in hierarchy.authority.votes.items()
        ]
        page += [Row(), _table(("VOTER", "VOTED FOR", "IN TERM"), votes)]
    if moves:
        page += [Row(), *timelines_page(moves, width=width, bar=bar)]
    return [*page, Row(), *events_page(events)] if events else page


def _nodes(hierarchy: HierarchyView) -> Grid:
    rows = []
    for name, on in hierarchy.nodes.items():
        answer = Cell("yes", "green") if on.eligible else Cell(f"no: {on.why_not or 'not now'}", "yellow")
        copy = ("yes" if name in hierarchy.in_sync else "no") if hierarchy.in_sync else "-"
        rows.append((Cell(name), Cell(str(on.priority)), Cell(on.phase), Cell(copy), answer))
    return _table(("NODE", "PRIORITY", "PHASE", "COPY IN SYNC", "CAN RUN IT"), rows)


def _resources(hierarchy: HierarchyView) -> Grid:
    rows = [
        (Cell(each.tag), Cell(each.kit), Cell(", ".join(each.depends_on) or "-"))
        for each in hierarchy.resources
    ]
    return _table(("RESOURCE", "KIT", "DEPENDS ON"), rows)


def _table(titles: Sequence[str], rows: Sequence[Sequence[Cell]]) -> Grid:
    return Grid([tuple(Cell(each, "dim") for each in titles), *rows], indent=2)
