"""Renders the output of `kage mirror status`."""

import time
from collections.abc import Iterator, Sequence

from agent.api.reports.mirrors import LegDetails, MirrorOnNode, MirrorReport
from agent.cli.ui.status import UNKNOWN_STYLE
from agent.core.text.durations import format_seconds
from agent.health.replicas import LONG_STALL_MS
from agent.system.sizes import format_bytes
from agent.terminal.screen import Cell, Grid, Page, Row
from agent.terminal.units import format_resync_progress

STATE_STYLES = {"in-sync": "green", "ok": "green", "copying": "cyan", "": "dim"}
REPLICATION_CELLS = {  # The replication states in which the source's own state of the leg would mislead.
    "async": Cell("in-sync (async, may lag)", "green"),
    "connecting": Cell("connecting", "cyan"),
    "no-response": Cell("unknown, no response", UNKNOWN_STYLE),
}
CONTENT_LABELS = {  # Labels for a disk that does not hold a complete replica, by its content.
    "partial": "partially synced",
    "blank": "blank",
    "foreign": "foreign data",
    "unreadable": "unreadable",
}


def mirrors_page(mirrors: Sequence[MirrorReport]) -> Page:
    """Render each mirror as a headline, a table of its replicas, the operations in progress, and warnings."""
    page: list[Grid | Row] = []
    for mirror in mirrors:
        page += [Row(), _headline(mirror), _replica_table(mirror)]
        page += [Row((cell,), indent=2) for cell in _activity(mirror)]
        page += [Row((Cell(text, "yellow"),), indent=2) for text in mirror.remarks]
    return page[1:] or [Row((Cell("No replicated resources are configured.", "dim"),))]


def _headline(mirror: MirrorReport) -> Row:
    if mirror.in_service:
        location = Cell(f"  in service on {mirror.owner}", "green")
    else:
        location = Cell(f"  owned by {mirror.owner}" if mirror.owner else "  not in service", "yellow")
    facts = [f"hierarchy {mirror.hierarchy}"]
    source = mirror.nodes.get(mirror.owner or "")
    if source is not None and (details := source.details) is not None:
        facts += [format_bytes(details.size_bytes)] if details.size_bytes is not None else []
        facts += [details.mode] if details.mode else []
        limit = details.resync_limit_bytes_per_s
        facts += [f"resync limit {format_bytes(limit)}/s"] if limit else []
    return Row((Cell(mirror.tag, "bold"), location, Cell(f"  {', '.join(facts)}", "dim")))


def _replica_table(mirror: MirrorReport) -> Grid:
    rows = [[Cell(title, "dim") for title in ("NODE", "ROLE", "IN SYNC", "STATE", "LAG", "VIA")]]
    for node, replica in mirror.nodes.items():
        leg = mirror.leg(node)
        role = replica.details.role if replica.details is not None else "-"
        rows.append(
            [
                Cell(node),
                Cell(role),
                _in_sync(replica),
                _state(replica, leg),
                Cell(_lag(leg)),
                Cell((leg.address if leg else "") or "-"),
            ]
        )
    return Grid(rows, indent=2)


def _in_sync(replica: MirrorOnNode) -> Cell:
    if not replica.in_sync or replica.holds in CONTENT_LABELS:
        return Cell("no", "yellow")
    return Cell("unknown", UNKNOWN_STYLE) if replica.may_lack_writes_of else Cell("yes", "green")


def _state(replica: MirrorOnNode, leg: LegDetails | None) -> Cell:
    if replica.replication is not None and replica.replication.state in REPLICATION_CELLS:
        return REPLICATION_CELLS[replica.replication.state]
    if leg is not None:
        stall = f", writes stalled {leg.stalled_ms / 1_000:.1f} s" if leg.stalled_ms >= LONG_STALL_MS else ""
        return Cell(leg.state + stall, "bold red" if stall else STATE_STYLES.get(leg.state, "yellow"))
    if replica.details is None:
        return Cell(replica.trouble, UNKNOWN_STYLE)
    disk = replica.details.disk
    if disk.state in {"failed", "slow"}:
        return Cell(f"disk {disk.state}", "yellow")
    if disk.state == "unrecognised":
        return Cell(disk.state, "yellow")
    if replica.holds in CONTENT_LABELS:
        percent = f", {disk.percent:.0f} %" if disk.percent is not None else ""
        return Cell(CONTENT_LABELS[replica.holds] + percent, "yellow")
    if replica.holds == "whole" and not replica.in_sync and replica.as_of_time is not None:
        return Cell(
            time.strftime("stale, as of %Y-%m-%d %H:%M", time.localtime(replica.as_of_time)), "yellow"
        )
    return Cell(f"disk {disk.state}" if disk.state else "-", STATE_STYLES.get(disk.state, "yellow"))


def _lag(leg: LegDetails | None) -> str:
    if leg is None or (leg.state == "in-sync" and not leg.lag_bytes):
        return "-"
    parts = [format_bytes(leg.lacks_bytes)] if leg.lacks_bytes is not None else []
    parts += [format_seconds(leg.lag_s)] if leg.lag_s is not None else []
    return ", ".join(parts) or "-"


def _activity(mirror: MirrorReport) -> Iterator[Cell]:
    """Yield status lines for a mirror's running resyncs, last completed resyncs and maintenance jobs."""
    for node, replica in mirror.nodes.items():
        if (leg := mirror.leg(node)) is not None:
            if text := format_resync_progress(leg):
                risk = (
                    f"; until the resync completes, only {mirror.owner} has all the data"
                    if len(mirror.in_sync) == 1
                    else ""
                )
                yield Cell(f"{node}: {text}{risk}", "cyan")
            if (last := leg.last_resync) is not None:
                kind = "changed blocks only" if last.kind == "union" else last.kind
                kind += ", resumed" if last.resumed else ""
                summary = f"{format_bytes(last.bytes)} in {format_seconds(last.seconds)}"
                yield Cell(f"{node}: last resync copied {summary} ({kind})", "dim")
        if replica.details is not None and (attach_ms := replica.details.attach_ms) is not None:
            yield Cell(f"{node}: the start waited {attach_ms / 1_000:.1f} s to attach the replicas", "dim")
        if replica.details is not None and (equal := replica.details.equalized_percent) is not None:
            yield Cell(f"unused space: {equal:.0f} % equalized; a takeover does not depend on it", "dim")
        bitmap = replica.details.bitmap if replica.details is not None else None
        if bitmap is not None and bitmap.crash_resync_bytes is not None:
            yield Cell(f"{node}: a crash now would resync {format_bytes(bitmap.crash_resync_bytes)}", "dim")
        job = replica.details.job if replica.details is not None else None
        if job is not None and job.state != "failed":  # A failed job is already shown among the warnings.
            percent = f" {job.percent:.0f} %" if job.percent is not None and job.state == "running" else ""
            text = f": {job.text}" if job.text else ""
            yield Cell(f"{job.verb} on {node}: {job.state}{percent}{text}", "dim")
