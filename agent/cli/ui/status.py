"""Renders the pages of `kage status` and `kage nodes`, with LifeKeeper's terms and colours."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence

from agent.api.analysis.lookup import failed, is_in_service
from agent.api.analysis.verdict import reason, sentence, steps, whereabouts
from agent.api.reports import (
    HierarchyView,
    NodeView,
    PathView,
    ResourceOnNode,
    ResourceView,
    StatusReport,
)
from agent.api.reports.mirrors import MirrorReport
from agent.cli.ui.language import language
from agent.cli.ui.screen import Cell, Grid, Page, Row
from agent.cli.ui.units import progress
from agent.i18n import texts
from agent.pools.reports import PoolShown

STATE_STYLES = {"ISP": "green", "ISU": "yellow", "OSU": "dim", "OSF": "bold red"}
TONES = {"ok": "green", "down": "bold red"}  # of a verdict; others yellow
UNSURE = "magenta"
ICONS = {"up": ("●", "green"), "warning": ("▲", "yellow"), "dead": ("✖", "red"), "down": ("✖", "red")}
DOING = {
    "restore": "restoring…",
    "remove": "removing…",
    "force-remove": "forced removal…",
    "recover": "recovering…",
}  # quick-check isn't shown: it goes on all the time


def status_page(
    report: StatusReport,
    *,
    terminal: bool,
    mirrors: Sequence[MirrorReport] = (),
    troubles: Sequence[Row] = (),
) -> Page:
    """The whole of `kage status`; `troubles`: of pools, and open questions."""
    page: list[Grid | Row] = [*_refused(report)]
    if first := [*map(_verdict, report.hierarchies), *troubles]:
        page += [*first, Row()]
    page += [_header(report), *_warnings(report), Row(), _comm(report, terminal=terminal)]
    for hierarchy in report.hierarchies:
        page += [Row(), _headline(hierarchy), _tree(hierarchy, terminal=terminal)]
        page += [Row((cell,), indent=2) for cell in remarks(hierarchy, mirrors)]
        page += [Row((Cell(step, "yellow"),), indent=2) for step in steps(hierarchy, report.node, language())]
    if not report.hierarchies:
        page += [Row(), Row((Cell("no hierarchies are configured", "dim"),))]
    if report.workers:
        there = f"pools: {', '.join(report.pools) or 'none'}; workers: {', '.join(report.workers)}"
        page += [Row(), Row((Cell(f"{there} (kage pools)", "dim"),))]
    return page


def nodes_page(report: StatusReport, *, terminal: bool, pools: Sequence[PoolShown] = ()) -> Page:
    """The whole of `kage nodes`: status's table of nodes with all that is known of them and their paths."""
    nodes = [_title("NODE", "COMM", "STANDING", "VERSION", "CONFIG", "KEYS")]
    sealing = {node.keys[0] for node in report.nodes if node.keys}
    for node in report.nodes:
        same = node.config_digest in {"", report.config_digest}
        nodes.append(
            (
                _with_icon(node.name, node.comm, terminal=terminal),
                Cell(node.comm, ICONS.get(node.comm, ("", UNSURE))[1]),
                Cell(_standing_word(node) + (", witness" if node.witness else "")),
                Cell(node.version or "-"),
                Cell(node.config_digest or "-", "" if same else "yellow"),
                Cell(", ".join(node.keys) or "-", "yellow" if len(sealing) > 1 else ""),
            )
        )
    paths = [_title("TO", "PATH", "STATE", "RTT", "LOSS", "PRIORITY", "LOCAL", "REMOTE")]
    for node in report.nodes:
        for path in node.paths:
            priority = Cell(str(path.priority))
            ends = Cell(path.local), Cell(path.remote)
            paths.append((Cell(node.name), *_path(path, terminal=terminal), priority, *ends))
    tables = Grid(nodes), Row(), roles(report, pools), Row(), Grid(paths), Row()
    return [*tables, Row((Cell(_counted(report), "dim"),))]


def failure(hierarchy: HierarchyView) -> str:
    """What failed where it should run, with nothing in progress to fix it; empty if nothing did."""
    for tag in failed(hierarchy):
        on = next(each for each in hierarchy.resources if each.tag == tag).nodes[hierarchy.owner or ""]
        return f"{reason('failed-there', tags=tag, node=hierarchy.owner or '')}: {on.why or '?'}"
    return ""


def doing(hierarchy: HierarchyView) -> str:
    """What is in progress, e.g. "db-02: restoring… cyde_5_0"; empty if nothing is."""
    return ", ".join(
        f"{node}: {DOING[on.action]} {resource.tag}{on.progress and f' ({on.progress})'}"
        for resource in reversed(hierarchy.resources)
        for node, on in resource.nodes.items()
        if on.action in DOING
    )


def goes_on(hierarchy: HierarchyView) -> bool:
    """Does an action run that isn't the next try of one that failed?"""
    running = [on for each in hierarchy.resources for on in each.nodes.values() if on.action in DOING]
    return any(on.progress or not on.why for on in running)


def _header(report: StatusReport) -> Row:
    at = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(report.time))
    facts = f"seen from {report.node} at {at}, quorum {report.quorum}"
    if report.quorum == "majority":
        voters = [node.name for node in report.nodes] + (["arbiter"] if report.arbiter else [])
        facts += f" ({', '.join(voters)})"
    return Row((Cell(report.cluster, "bold"), Cell(f"  {facts}")))


def _refused(report: StatusReport) -> list[Row]:
    """First of all: what was written isn't what counts."""
    lines = list[Row]()
    for refused, in_force in (
        (report.config_refused, "the previous configuration (kage config show)"),
        (report.keys_refused, "the previous keys"),
    ):
        if refused is not None:
            since = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(refused.since_time))
            first = f"{refused.source} isn't in force, since {since}; this node still uses {in_force}. Why:"
            lines.append(Row((Cell(first, "bold red"),)))
            lines += [Row((Cell(line, "red"),), indent=2) for line in refused.why.splitlines()]
    return lines


def _warnings(report: StatusReport) -> list[Row]:
    return [Row((Cell(f"warning: {text}", "yellow"),)) for text in report.warnings]


def _comm(report: StatusReport, *, terminal: bool) -> Grid:
    rows = [_title("NODE", "COMM", "PATH", "STATE", "RTT", "LOSS")]
    for node in report.nodes:
        first = (_with_icon(node.name, node.comm, terminal=terminal), _standing(node))
        paths = [_path(path, terminal=terminal) for path in node.paths] or [()]
        rows += [(*first, *path) if not at else (Cell(""), Cell(""), *path) for at, path in enumerate(paths)]
    return Grid(rows)


def _standing(node: NodeView) -> Cell:
    """The comm state, and the standing where it says more."""
    style = ICONS.get(node.comm, ("", UNSURE))[1]
    more = (", witness" if node.witness else "") + (", in maintenance" if node.maintenance else "")
    if node.standing == "self" and node.comm == "up":
        return Cell("this node" + more, "yellow" if node.maintenance else "")
    extra = "" if node.standing == "alive" else f", {_standing_word(node)}"
    return Cell(node.comm + extra + more, style)


def _standing_word(node: NodeView) -> str:
    standing = node.standing
    return "this node" if standing == "self" else texts().page.get(f"standing-{standing}", standing)


def _path(path: PathView, *, terminal: bool) -> tuple[Cell, ...]:
    style = ICONS.get(path.state, ("", UNSURE))[1]
    rtt = "-" if path.rtt_ms is None else f"{path.rtt_ms:.1f} ms"
    loss = "-" if path.loss_percent is None else f"{path.loss_percent:.0f} %"
    state = _with_icon(path.state, path.state, terminal=terminal)
    return (
        Cell(path.name),
        Cell(state.text, style),
        Cell(rtt),
        Cell(loss, "yellow" if path.loss_percent else ""),
    )


def _with_icon(text: str, state: str, *, terminal: bool) -> Cell:
    icon, style = ICONS.get(state, ("?", UNSURE))
    return Cell(f"{icon} {text}" if terminal else text, style if terminal else "")


def _verdict(hierarchy: HierarchyView) -> Row:
    return Row((Cell(sentence(hierarchy, language()), _style(hierarchy)),))


def _headline(hierarchy: HierarchyView) -> Row:
    where = Cell(f"  {whereabouts(hierarchy, language())}", _style(hierarchy))
    rest = f"  switchback {hierarchy.switchback}, term {hierarchy.term}"
    return Row((Cell(hierarchy.name, "bold"), where, Cell(rest, "dim")))


def _style(hierarchy: HierarchyView) -> str:
    return TONES.get(hierarchy.verdict.tone if hierarchy.verdict else "", "yellow")


def _tree(hierarchy: HierarchyView, *, terminal: bool) -> Grid:
    rows = [_title("RESOURCE", *(f"{name} ({on.priority})" for name, on in hierarchy.nodes.items()))]
    for branch, resource, again in walk(hierarchy, terminal=terminal):
        if again:
            rows.append((Cell(f"{branch}{resource.tag} (above)", "dim"),))
            continue
        states = (_state(resource.nodes.get(name)) for name in hierarchy.nodes)
        rows.append((Cell(branch + resource.tag), *states))
    return Grid(rows, indent=2)


def walk(hierarchy: HierarchyView, *, terminal: bool) -> Iterator[tuple[str, ResourceView, bool]]:
    """The tree from the top, parents first: its branch, the resource, and whether it was shown before.

    A resource that several others depend on is shown with its own children once.
    """
    views = {resource.tag: resource for resource in hierarchy.resources}
    children = {tag for view in views.values() for tag in view.depends_on}
    shown: set[str] = set()
    tops = [tag for tag in views if tag not in children]
    waiting = [(tag, "", "") for tag in reversed(tops)]  # tag, its own branch, what its children begin with
    while waiting:
        tag, branch, below = waiting.pop()
        yield branch, views[tag], tag in shown
        if tag in shown:
            continue
        shown.add(tag)
        inner = [child for child in views[tag].depends_on if child in views]
        for at, child in reversed(list(enumerate(inner, 1))):
            last = at == len(inner)
            elbow, stem = ("└─ " if last else "├─ ", "   " if last else "│  ") if terminal else ("  ", "  ")
            waiting.append((child, below + elbow, below + stem))


def _state(on: ResourceOnNode | None) -> Cell:
    if on is None:
        return Cell("-", "dim")
    action = f" {DOING[on.action]}" if on.action in DOING else ""
    return Cell(on.state + action, "cyan" if action else STATE_STYLES.get(on.state, UNSURE))


def _counted(report: StatusReport) -> str:
    counters = report.counters
    dropped = ", ".join(f"{count} {reason}" for reason, count in sorted(counters.dropped.items()) if count)
    sent, heard = counters.heartbeats_sent, counters.heartbeats_heard
    return f"heartbeats: {sent} sent, {heard} heard; dropped: {dropped or 'none'}"


def _title(*names: str) -> tuple[Cell, ...]:
    return tuple(Cell(name, "dim") for name in names)


def remarks(hierarchy: HierarchyView, mirrors: Sequence[MirrorReport]) -> Iterator[Cell]:
    """Nothing at all where all is well; `mirrors` tell how far copies are, as far as somebody asked."""
    for resource in hierarchy.resources:
        for name, on in resource.nodes.items():
            if on.progress:
                yield Cell(f"{resource.tag} on {name}: {on.progress}", "cyan")
            if on.why:
                yield Cell(f"{resource.tag} on {name}: {on.why}", "red" if on.state == "OSF" else "yellow")
    if lacks_copies(hierarchy):
        yield from _copying(hierarchy, mirrors)


def lacks_copies(hierarchy: HierarchyView) -> bool:
    """Does it go on, though some node's copy of its data isn't whole?"""
    return (
        bool(hierarchy.in_sync)
        and is_in_service(hierarchy)
        and not hierarchy.nodes.keys() <= {*hierarchy.in_sync}
    )


def _copying(hierarchy: HierarchyView, mirrors: Sequence[MirrorReport]) -> Iterator[Cell]:
    tags = {each.tag for each in hierarchy.resources if each.replicated}
    for mirror in mirrors:
        legs = (mirror.leg(node) for node in hierarchy.nodes if mirror.tag in tags)
        for leg in legs:
            if leg is not None and (text := progress(leg)):
                yield Cell(f"{mirror.tag} on {leg.node}: {text}", "cyan")


def roles(report: StatusReport, pools: Sequence[PoolShown]) -> Grid:
    """Of nodes that vote, then of workers."""
    rows = [(Cell("NODE", "dim"), Cell("ROLE", "dim"))]
    for node in report.nodes:
        told = [*_of_voter(node, report.hierarchies, pools)] or [Cell("votes")]
        rows += [(Cell("" if at else node.name), each) for at, each in enumerate(told)]
    for name in dict.fromkeys(each.node for pool in pools for each in pool.instances):
        rows.append((Cell(name), _of_worker(name, pools)))
    return Grid(rows)


def _of_voter(
    node: NodeView, hierarchies: Sequence[HierarchyView], pools: Sequence[PoolShown]
) -> Iterator[Cell]:
    for each in hierarchies:
        on = each.nodes.get(node.name)
        if node.name == each.owner:
            yield Cell(f"owns {each.name}", "green")
        elif on is not None and on.eligible:
            yield Cell(f"can take {each.name} over")
        elif on is not None:
            yield Cell(f"can't take {each.name} over: {on.why_not or 'not now'}", "yellow")
    if any(pool.planned_by == node.name for pool in pools):
        yield Cell("plans the pools")
    if node.witness:
        yield Cell("witness")


def _of_worker(name: str, pools: Sequence[PoolShown]) -> Cell:
    here = {pool.name: each for pool in pools for each in pool.instances if each.node == name}
    if any(each.state == "lost" for each in here.values()):
        return Cell("worker, which isn't heard", "bold red")
    runs = [f"{pool} {each.state}" for pool, each in here.items() if each.belongs or each.state != "down"]
    return Cell(f"worker: {', '.join(runs) or 'free'}")
