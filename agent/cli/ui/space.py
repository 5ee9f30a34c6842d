"""Renders the free space of the filesystems for `kage status`."""

import time
from collections.abc import Collection

from agent.api.reports import StatusReport
from agent.api.reports.filesystem_view import FilesystemView
from agent.i18n import texts
from agent.system.sizes import format_bytes
from agent.terminal.language import language
from agent.terminal.screen import Cell, Grid, Row


def space_warnings(report: StatusReport, omit: Collection[str] = ()) -> list[Row]:
    """Render a warning for each filesystem that is low on space or inodes, unless `omit` has its text."""
    catalogue = texts(language())
    return [
        Row((Cell(f"warning: {catalogue.render_event(view.phrase, view.text)}", "yellow"),))
        for view in _list_in_scope(report)
        if view.text and view.text not in omit
    ]


def space_table(report: StatusReport) -> list[Grid | Row]:
    """Render the table of the filesystems after an empty line, or nothing if none has been measured."""
    header = tuple(Cell(title, "dim") for title in ("FILESYSTEM", "NODE", "FREE", "USED", "INODES"))
    rows = [_cells(view) for view in _list_in_scope(report)]
    return [Row(), Grid([header, *rows])] if rows else []


def _list_in_scope(report: StatusReport) -> list[FilesystemView]:
    """Return the system disks, and the filesystems of the hierarchies to which the report is restricted."""
    names = {"", *(hierarchy.name for hierarchy in report.hierarchies)}
    return [view for view in report.filesystems if view.hierarchy in names]


def _cells(view: FilesystemView) -> tuple[Cell, ...]:
    style = "yellow" if view.text else ""
    inodes = "-" if view.used_inode_percent is None else f"{view.used_inode_percent} %"
    figures = (view.path, view.node, format_bytes(view.free_bytes), f"{view.used_percent} %", inodes)
    cells = tuple(Cell(text, style) for text in figures)
    if view.is_current:
        return cells
    measured = time.strftime("%Y-%m-%d %H:%M", time.localtime(view.measured_time))
    return (*cells, Cell(f"as of {measured}", "dim"))
