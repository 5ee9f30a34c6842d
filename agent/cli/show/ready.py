"""`kage ready`: show whether each standby could take over from the owner, and how to fix it if not."""

import time
from argparse import Namespace
from collections import Counter
from collections.abc import Iterator, Sequence

from agent.api.client import AgentClient
from agent.api.lookup import require_hierarchy
from agent.api.reports import ReadyView, ShortfallView, StandbyView
from agent.api.reports.mirrors import MirrorReport
from agent.api.reports.service_view import ServiceView, is_untested
from agent.core.text.durations import format_seconds
from agent.health.goals import Observation
from agent.terminal import exits
from agent.terminal.output import erase_progress_line, print_error, print_json, print_line
from agent.terminal.screen import Cell, Page, Row, Screen
from agent.terminal.units import format_resync_progress
from agent.terminal.waiting.polling import Waiter

POLL_INTERVAL_S = 2.0
STALL_TIMEOUT_S = 600.0  # This also covers the first checks of a host that has just booted.
MAX_RESTARTS = 5  # A resync that has started again more often no longer counts as progress.
_READINESS_LABELS = {True: ("ready", "green"), False: ("not ready", "bold red"), None: ("unknown", "yellow")}


def show_ready(options: Namespace) -> int:
    """Run `kage ready`: exit with 0 only if all standbys can take over and all owners can stop."""
    client, name = AgentClient(options.socket), options.name
    if name is not None:
        name = require_hierarchy(client.status(), name).name
    report = [view for view in client.ready(name, search=True) if name in {None, view.hierarchy}]
    if options.json:
        print_json(report)
    else:
        Screen.for_stdout().show(ready_page(report))
    return exits.OK if _is_ready(report) else exits.REFUSED


class _BlockerReporter:
    """Prints each problem that only an operator can resolve, when a wait first meets it."""

    def __init__(self) -> None:
        self.has_run = False
        self._reported = set[tuple[str, str, str, str]]()

    def report(self, views: Sequence[ReadyView]) -> None:
        """Print the first problem of each check and subject in `views` that has not been printed yet."""
        self.has_run = True
        for view in views:
            problems = [(view.owner or "the owner", found) for found in view.obstacles]
            problems += [(standby.node, found) for standby in view.standbys for found in standby.shortfalls]
            for node, found in problems:
                key = (view.hierarchy, node, found.about, found.check)
                if found.needs_operator and key not in self._reported:
                    self._reported.add(key)
                    erase_progress_line()  # The progress line is drawn again below.
                    text = f"{view.hierarchy} on {node} is waiting for an operator: {found.problem}"
                    print_error(text, found.remedy)


def await_ready(options: Namespace) -> int:
    """Wait until the standbys are ready, or only until every running mirror's replicas are in sync."""
    client, bytes_left = AgentClient(options.socket), dict[tuple[str, str], int]()
    restarts = Counter[tuple[str, str]]()
    reporter = _BlockerReporter()

    def observe() -> Observation:
        name = options.name and require_hierarchy(client.status(), options.name).name
        stale, is_advancing = list[str](), False
        for mirror in client.mirrors():
            for node in mirror.nodes if _may_be_running(mirror) and name in {None, mirror.hierarchy} else ():
                key, leg = (mirror.tag, node), mirror.leg(node)
                if node in mirror.in_sync and (node == mirror.owner or (leg and leg.state == "in-sync")):
                    continue
                state = (format_resync_progress(leg) or leg.state) if leg else "unknown"
                stale.append(f"{mirror.tag} is not in sync on {node} ({state})")
                if leg and leg.bytes_left is not None:
                    before, bytes_left[key] = bytes_left.get(key, leg.bytes_left), leg.bytes_left
                    restarts[key] += leg.bytes_left > before
                    is_advancing |= leg.bytes_left < before and restarts[key] <= MAX_RESTARTS
        # The standbys are checked only once during a resync, which may take hours.
        views = list[ReadyView]()
        if not (options.wait_in_sync or (stale and reporter.has_run)):
            views = [view for view in client.ready() if name in {None, view.hierarchy}]
            reporter.report(views)
        text = "; ".join(stale) or ("" if _is_ready(views) else "a hierarchy is not ready")
        return Observation(reached=not text, text=text, active=is_advancing)

    waiter = Waiter(idle_s=STALL_TIMEOUT_S, interval_s=POLL_INTERVAL_S, shows_progress=not options.json)
    result, last = waiter.until(observe, lambda observation: observation)
    code = show_ready(options) if options.wait else exits.OK
    if options.wait_in_sync and options.json:
        print_json(result.to_report())
    elif options.wait_in_sync and result.reached:
        print_line("Every replica of every running mirror is in sync.")
    if not result.reached:
        hint = "`kage ready` and `kage mirror status` show the cause"
        print_error(f"no progress for {format_seconds(STALL_TIMEOUT_S)}: {last.text}", hint)
    return code if result.reached else exits.REFUSED


def _may_be_running(mirror: MirrorReport) -> bool:
    """Return False only if a mirror is known to be stopped. It also runs while its application is down."""
    if (owner := mirror.nodes.get(mirror.owner or "")) is None:
        return False
    return mirror.in_service or owner.details is None or owner.details.role == "source"


def _is_ready(report: Sequence[ReadyView]) -> bool:
    """Return whether all standbys can take over and all owners can stop."""
    return all(not view.obstacles and all(standby.ready for standby in view.standbys) for view in report)


def ready_page(report: Sequence[ReadyView]) -> Page:
    """Render each hierarchy with the readiness of its standbys and the problems found on them."""
    page = list[Row]()
    for view in report:
        owner = f"owned by {view.owner}" if view.owner else "no owner"
        page += [Row(), Row((Cell(f"{view.hierarchy}  ", "bold"), Cell(owner)))]
        for label, obstacles in (
            (Cell("cannot stop the hierarchy", "bold red"), view.obstacles),
            (Cell("may be unable to stop the hierarchy", "yellow"), view.possible_obstacles),
        ):
            if obstacles:
                page += [
                    Row((Cell(f"{view.owner or 'The cluster'}  "), label), indent=2),
                    *_shortfall_rows(obstacles),
                ]
        for standby in view.standbys:
            page += _standby_rows(view.hierarchy, standby)
        if not view.standbys:
            page.append(Row((Cell("No standby is configured for this hierarchy.", "yellow"),), indent=2))
    return page[1:]


def _standby_rows(name: str, standby: StandbyView) -> list[Row]:
    label, style = _READINESS_LABELS[standby.ready]
    needs_test = standby.ready and is_untested(standby.service)
    caveat = [Cell(", but untested", "yellow")] if needs_test else []
    lines = [Row((Cell(f"{standby.node}  "), Cell(label, style), *caveat), indent=2)]
    if standby.service is not None:
        advice = f"; to test it: kage switchover {name} --node {standby.node}" if needs_test else ""
        lines.append(Row((Cell(_describe_service(standby.service) + advice, "dim"),), indent=4))
    lines += _shortfall_rows(standby.shortfalls)
    lines += [
        Row((Cell(f"note: {note}", "dim"),), indent=4) for note in (*standby.remarks, *standby.unproved)
    ]
    return lines + ([Row((Cell(standby.why_unknown),), indent=4)] if standby.why_unknown else [])


def _describe_service(service: ServiceView) -> str:
    def format_time(at: float) -> str:
        return time.strftime("%Y-%m-%d %H:%M", time.localtime(at))

    if service.served_time is None:
        if service.since_time is None:
            return "has never served clients"
        return f"has not served clients since its record began on {format_time(service.since_time)}"
    names = {
        "configuration": "cluster configuration",
        "files": f"files such as {', '.join(service.changed_files)}",
    }
    changes = ", ".join(names.get(change, change) for change in service.changes)
    text = f"last served clients on {format_time(service.served_time)}"
    return f"{text}; changed since then: {changes}" if changes else text


def _shortfall_rows(shortfalls: Sequence[ShortfallView]) -> Iterator[Row]:
    for shortfall in shortfalls:
        check = [Cell(f" [{shortfall.check}]", "dim")] if shortfall.check else []
        yield Row((Cell(f"{shortfall.about}: {shortfall.problem}"), *check), indent=4)
        yield Row((Cell(f"remedy: {shortfall.remedy}", "dim"),), indent=6)
