"""`kage status`, `kage explain` and `kage node list`: show the current state of the cluster."""

import time
from argparse import Namespace
from collections.abc import Iterator, Sequence

from msgspec.structs import asdict, replace
lazy from rich.live import Live

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.event_filter import HistoryQuery
from agent.api.lookup import require_hierarchy
from agent.api.reports import EventView, HierarchyView, StatusReport, TimelineReport, WholeStatus
from agent.api.reports.evidence import Evidence
from agent.api.reports.mirrors import MirrorReport
from agent.cli.show.events import events_page
from agent.cli.show.timeline import timelines_page
from agent.cli.ui.health import state_name
from agent.cli.ui.pool_warnings import fetch_evidence, fetch_managed_pools
from agent.cli.ui.status import has_stale_replica, nodes_page, status_page
from agent.core.enums import Reason
from agent.health.causes.cause_text import cause_sentence
from agent.health.health import (
    DEGRADED,
    DOWN,
    HEALTHY,
    STATES,
    UNKNOWN,
    add_health,
    problem_sentence,
    with_health,
)
from agent.health.verdict import verdict_sentence
from agent.system.text import sanitize
from agent.terminal import exits
from agent.terminal.language import language
from agent.terminal.output import print_error, print_json, print_line
from agent.terminal.screen import Cell, Grid, Page, Row, Screen, to_renderable
lazy from agent.cli.common.workers import show_workers

REFRESH_INTERVAL_S = 0.25
EVIDENCE_INTERVAL_S = 1.0  # Fetching the backends, pools and approvals involves the other nodes.
# The label and exit code of `--check` for each health state, by the convention of Nagios plugins.
CHECK_RESULTS = {HEALTHY: ("OK", 0), DEGRADED: ("WARNING", 1), DOWN: ("CRITICAL", 2), UNKNOWN: ("UNKNOWN", 3)}
RECENT_EVENT_COUNT = 10  # The number of events that `kage status NAME` shows.
# Reasons to wait that stem from a vote's lease, which the owner keeps renewing for as long as it is alive.
RENEWABLE_REASONS = {Reason.ARBITER_BOUND.word, Reason.PROMISED.word}


def show_status(options: Namespace) -> int:
    """Run `kage status`: show the cluster as this node sees it, or one hierarchy in detail.

    With `--watch`, the screen is refreshed until Ctrl-C. With `--check`, the exit code is the health state.
    """
    client, screen = AgentClient(options.socket), Screen.for_stdout()
    if options.check:
        return _check(client, options.name, json=options.json)
    if options.watch:
        return _watch(client, screen, options.name, json=options.json)
    report = _fetch_full_status(client, options.name)
    if options.json:
        print_json(report)
        return exits.OK
    page = status_page(
        _without_self_reference(report, options.name),
        terminal=screen.terminal,
        mirrors=_fetch_mirrors_if_stale(client, report),
        details=options.name is not None,
    )
    screen.show(
        [*page, *_fetch_details_page(client, screen, report.hierarchies[0])] if options.name else page
    )
    return exits.OK


def _without_self_reference(report: StatusReport, name: str | None) -> StatusReport:
    """Return the report without the advice to run `kage status NAME`, for the output of that command."""
    if name is None or report.health is None:
        return report
    command = f"kage status {report.hierarchies[0].name}"
    problems = [
        replace(problem, command="") if problem.command == command else problem
        for problem in report.health.problems
    ]
    causes = [
        replace(entry, advice=None) if entry.advice and entry.advice.command == command else entry
        for entry in report.health.causes
    ]
    return replace(report, health=replace(report.health, problems=problems, causes=causes))


def _check(client: AgentClient, name: str | None, *, json: bool) -> int:
    """Print the health state as a Nagios plugin does, with the worst fault first, and return its code."""
    try:
        report = _fetch_full_status(client, name)
    except ApiError as error:
        label, code = CHECK_RESULTS[UNKNOWN]
        if json:
            print_error(error.text, error.hint)
        else:
            print_line(sanitize(f"{label}: {error.text}"))
        return code
    assert report.health is not None
    health, (label, code) = report.health, CHECK_RESULTS[report.health.state]
    if json:
        print_json(report)
        return code
    findings = [(problem.state, problem_sentence(problem, language())) for problem in health.problems]
    findings += [
        (health.services[view.name], verdict_sentence(view, language())) for view in report.hierarchies
    ]
    lines = [cause_sentence(entry, language()) for entry in health.causes]
    symptoms = (text for _, text in sorted(findings, key=lambda finding: -STATES.index(finding[0])))
    lines += [text for text in symptoms if text not in lines and f"{text}." not in lines]
    first, *others = lines or [state_name(health.state)]
    for line in (f"{label}: {first}", *others):
        print_line(sanitize(line).replace("|", "/"))  # Nagios reads the text after a bar as performance data.
    return code


def _fetch_full_status(client: AgentClient, name: str | None) -> WholeStatus:
    """Fetch the status with its health state, the managed pools and the pending approvals."""
    report = _filter_hierarchy(client.status(), name)
    evidence = fetch_evidence(client, report)
    return WholeStatus(
        **asdict(_with_health_of(report, evidence, name)),
        instances=list(evidence.pools),
        tasks=list(evidence.tasks),
    )


def _with_health_of(report: StatusReport, evidence: Evidence, name: str | None) -> StatusReport:
    """Add the health state. For a single hierarchy, it leaves out other services and the approvals."""
    if name is None:
        return with_health(report, evidence)
    service = report.hierarchies[0].name
    scope = replace(
        report,
        pools=[pool for pool in report.pools if pool == service],
        breaches=[breach for breach in report.breaches if breach.name == service],
    )
    pools = [pool for pool in evidence.pools if pool.name == service]
    assessed = add_health(scope, replace(evidence, pools=pools, tasks=()))
    return replace(report, hierarchies=assessed.hierarchies, health=assessed.health)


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
    events = client.history(query).events
    moves = client.all_timelines(replace(query, limit=1)).timelines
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
    """Run `kage node list`: show the details of all nodes and comm paths."""
    if getattr(options, "workers", False):  # A separate list, so that scripts do not mistake them for voters.
        return show_workers(options)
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
    # Fail at once if the agent or the hierarchy is missing. Later errors are shown on the screen instead.
    _filter_hierarchy(client.status(), name)
    try:
        with Live(console=screen.console(), screen=True, auto_refresh=False) as live:
            pages = _status_pages(client, name)
            while True:
                live.update(to_renderable(next(pages)), refresh=True)
                time.sleep(REFRESH_INTERVAL_S)
    except KeyboardInterrupt:
        return exits.OK


def _status_pages(client: AgentClient, name: str | None) -> Iterator[Page]:
    """Yield the current status page, or an error page, each time the caller asks for one."""
    evidence, due_at = Evidence(), 0.0
    while True:
        try:
            report = _filter_hierarchy(client.status(), name)
            if time.monotonic() >= due_at:
                evidence, due_at = fetch_evidence(client, report), time.monotonic() + EVIDENCE_INTERVAL_S
            mirrors = _fetch_mirrors_if_stale(client, report)
            report = _without_self_reference(_with_health_of(report, evidence, name), name)
            yield status_page(report, terminal=True, mirrors=mirrors, details=name is not None, shorten=False)
        except ApiError as exc:
            yield [Row((Cell(exc.text, "bold red"),)), Row((Cell(f"hint: {exc.hint}"),))]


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
