"""`kage status`, `kage explain` and `kage nodes`: show the current state of the cluster."""

from __future__ import annotations

import time
from argparse import Namespace
from collections.abc import Sequence

from msgspec.structs import replace

from agent.api.analysis.event_filter import HistoryQuery
from agent.api.analysis.lookup import require_hierarchy
from agent.api.client import AgentClient
from agent.api.errors import ApiError, NotOffered
from agent.api.reports import EventView, HierarchyView, StatusReport, TimelineReport
from agent.api.reports.mirrors import MirrorReport
from agent.cli import exits
from agent.cli.show.events import events_page
from agent.cli.show.timeline import timelines_page
from agent.cli.ui.pool_warnings import (
    balancer_warnings,
    fetch_full_status,
    fetch_managed_pools,
    pool_and_approval_warnings,
)
from agent.cli.ui.screen import Cell, Grid, Page, Row, Screen, to_renderable
from agent.cli.ui.status import has_stale_replica, nodes_page, status_page
from agent.cli.ui.terminal import print_error, print_json, print_line
from agent.core.enums import Reason
from agent.system.text import sanitize

REFRESH_INTERVAL_S = 0.25
RECENT_EVENT_COUNT = 10  # The number of events that `kage status NAME` shows.
# Reasons to wait that stem from a vote's lease, which the owner keeps renewing for as long as it is alive.
RENEWABLE_REASONS = {Reason.ARBITER_BOUND.word, Reason.PROMISED.word}


def show_status(options: Namespace) -> int:
    """Run `kage status`: show the cluster as this node sees it, or one hierarchy in detail.

    With `--watch`, the screen is refreshed until Ctrl-C.
    """
    client, screen = AgentClient(options.socket), Screen.for_stdout()
    if options.watch:
        return _watch(client, screen, options.name, json=options.json)
    report = fetch_full_status(client, _filter_hierarchy(client.status(), options.name))
    if options.json:
        print_json(report)
        return exits.OK
    warnings = (
        [] if options.name else [*balancer_warnings(client, report), *pool_and_approval_warnings(report)]
    )
    page = status_page(
        report,
        terminal=screen.terminal,
        mirrors=_fetch_mirrors_if_stale(client, report),
        extra_warnings=warnings,
    )
    screen.show(
        [*page, *_fetch_details_page(client, screen, report.hierarchies[0])] if options.name else page
    )
    return exits.OK


def explain(options: Namespace) -> int:
    """Run `kage explain`: show for each node why it does or does not run a hierarchy."""
    explanations = AgentClient(options.socket).explain(options.name)
    if options.json:
        print_json(explanations)
        return exits.OK
    width = max(len(explanation.node) for explanation in explanations)
    for explanation in explanations:
        qualifier = "unless renewed" if explanation.reason in RENEWABLE_REASONS else "at the latest"
        expiry = (
            f" (expires in {explanation.left_ms / 1_000:.1f} s {qualifier})"
            if explanation.left_ms is not None
            else ""
        )
        print_line(sanitize(f"{explanation.node:<{width}}  {explanation.why}{expiry}"))
    return exits.OK


def _filter_hierarchy(report: StatusReport, name: str | None) -> StatusReport:
    """Restrict a status report to the hierarchy `name`, if given. Raises ApiError if it does not exist."""
    return report if name is None else replace(report, hierarchies=[require_hierarchy(report, name)])


def _fetch_details_page(client: AgentClient, screen: Screen, hierarchy: HierarchyView) -> Page:
    query = HistoryQuery(of=hierarchy.name, limit=RECENT_EVENT_COUNT)
    try:
        events = client.history(query).events
        moves = client.all_timelines(replace(query, limit=1)).timelines
    except NotOffered:
        events, moves = [], []
    return hierarchy_page(hierarchy, moves, events, width=screen.width, bar="█" if screen.terminal else "#")


def _fetch_mirrors_if_stale(client: AgentClient, report: StatusReport) -> list[MirrorReport]:
    """Fetch the mirror reports, which include resync progress, but only if some replica is out of sync."""
    if not any(has_stale_replica(hierarchy) for hierarchy in report.hierarchies):
        return []
    try:
        return client.mirrors()
    except ApiError:  # The status already shows the stale replica, and `kage mirror status` shows this error.
        return []


def show_nodes(options: Namespace) -> int:
    """Run `kage nodes`: show the details of all nodes and comm paths."""
    client, screen = AgentClient(options.socket), Screen.for_stdout()
    report = client.status()
    if options.json:
        print_json(report.nodes)
    else:
        screen.show(nodes_page(report, terminal=screen.terminal, pools=fetch_managed_pools(client)))
    return exits.OK


def _watch(client: AgentClient, screen: Screen, name: str | None, *, json: bool) -> int:
    if json or not screen.terminal:
        print_error(
            "status --watch requires a terminal and cannot be combined with --json",
            "in a script, poll `kage status --json` instead",
        )
        return exits.USAGE
    from rich.live import Live  # noqa: PLC0415 (slow to import; only terminals need it)

    # Fail at once if the agent or the hierarchy is missing. Later errors are shown on the screen instead.
    _filter_hierarchy(client.status(), name)
    try:
        with Live(console=screen.console(), screen=True, auto_refresh=False) as live:
            while True:
                live.update(to_renderable(_poll_status_page(client, name)), refresh=True)
                time.sleep(REFRESH_INTERVAL_S)
    except KeyboardInterrupt:
        return exits.OK


def _poll_status_page(client: AgentClient, name: str | None) -> Page:
    try:
        report = _filter_hierarchy(client.status(), name)
        return status_page(report, terminal=True, mirrors=_fetch_mirrors_if_stale(client, report))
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
