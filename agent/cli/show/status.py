"""`kage status`, `kage explain` and `kage nodes`: show the current state of the cluster."""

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
LAST_EVENTS = 10  # The number of events that `kage status NAME` shows.
# Reasons to wait that stem from a vote's lease, which the owner keeps renewing for as long as it is alive.
RENEWED = {Reason.ARBITER_BOUND.word, Reason.PROMISED.word}


def show_status(options: Namespace) -> int:
    """Run `kage status`: show the cluster as this node sees it, or one hierarchy in detail.

    With `--watch`, the screen is refreshed until Ctrl-C.
    """
    client, screen = AgentClient(options.socket), Screen.of_stdout()
    if options.watch:
        return _watch(client, screen, options.name, json=options.json)
    report = whole(client, _about(client.status(), options.name))
    if options.json:
        print_json(report)
        return exits.OK
    warnings = [] if options.name else [*of_balancers(client, report), *troubles(report)]
    page = status_page(
        report, terminal=screen.terminal, mirrors=_incomplete(client, report), troubles=warnings
    )
    screen.show([*page, *_in_full(client, screen, report.hierarchies[0])] if options.name else page)
    return exits.OK


def explain(options: Namespace) -> int:
    """Run `kage explain`: show for each node why it does or does not run a hierarchy."""
    explanations = AgentClient(options.socket).explain(options.name)
    if options.json:
        print_json(explanations)
        return exits.OK
    width = max(len(explanation.node) for explanation in explanations)
    for explanation in explanations:
        qualifier = "unless renewed" if explanation.reason in RENEWED else "at the latest"
        expiry = (
            f" (expires in {explanation.left_ms / 1_000:.1f} s {qualifier})"
            if explanation.left_ms is not None
            else ""
        )
        say(plain(f"{explanation.node:<{width}}  {explanation.why}{expiry}"))
    return exits.OK


def _about(report: StatusReport, name: str | None) -> StatusReport:
    """Restrict a status report to the hierarchy `name`, if given. Raises ApiError if it does not exist."""
    return report if name is None else replace(report, hierarchies=[named(report, name)])


def _in_full(client: AgentClient, screen: Screen, hierarchy: HierarchyView) -> Page:
    query = Wanted(of=hierarchy.name, limit=LAST_EVENTS)
    try:
        events = client.history(query).events
        moves = client.all_timelines(replace(query, limit=1)).timelines
    except NotOffered:
        events, moves = [], []
    return hierarchy_page(hierarchy, moves, events, width=screen.width, bar="█" if screen.terminal else "#")


def _incomplete(client: AgentClient, report: StatusReport) -> list[MirrorReport]:
    """Fetch the mirror reports, which include resync progress, but only if some replica is out of sync."""
    if not any(lacks_copies(hierarchy) for hierarchy in report.hierarchies):
        return []
    try:
        return client.mirrors()
    except ApiError:  # The status already shows the stale replica, and `kage mirror status` shows this error.
        return []


def show_nodes(options: Namespace) -> int:
    """Run `kage nodes`: show the details of all nodes and comm paths."""
    client, screen = AgentClient(options.socket), Screen.of_stdout()
    report = client.status()
    if options.json:
        print_json(report.nodes)
    else:
        screen.show(nodes_page(report, terminal=screen.terminal, pools=run_pools(client)))
    return exits.OK


def _watch(client: AgentClient, screen: Screen, name: str | None, *, json: bool) -> int:
    if json or not screen.terminal:
        complain(
            "status --watch requires a terminal and cannot be combined with --json",
            "in a script, poll `kage status --json` instead",
        )
        return exits.USAGE
    from rich.live import Live  # noqa: PLC0415 (slow to import; only terminals need it)

    # Fail at once if the agent or the hierarchy is missing. Later errors are shown on the screen instead.
    _about(client.status(), name)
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
    """Render the details that `kage status NAME` adds: nodes, resources, votes, last timeline and events."""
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
    for name, state in hierarchy.nodes.items():
        eligible = (
            Cell("yes", "green")
            if state.eligible
            else Cell(f"no: {state.why_not or 'reason unknown'}", "yellow")
        )
        in_sync = ("yes" if name in hierarchy.in_sync else "no") if hierarchy.in_sync else "-"
        rows.append((Cell(name), Cell(str(state.priority)), Cell(state.phase), Cell(in_sync), eligible))
    return _table(("NODE", "PRIORITY", "PHASE", "IN SYNC", "ELIGIBLE"), rows)


def _resources(hierarchy: HierarchyView) -> Grid:
    rows = [
        (Cell(resource.tag), Cell(resource.kit), Cell(", ".join(resource.depends_on) or "-"))
        for resource in hierarchy.resources
    ]
    return _table(("RESOURCE", "KIT", "DEPENDS ON"), rows)


def _table(titles: Sequence[str], rows: Sequence[Sequence[Cell]]) -> Grid:
    return Grid([tuple(Cell(title, "dim") for title in titles), *rows], indent=2)
