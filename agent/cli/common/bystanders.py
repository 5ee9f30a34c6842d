"""Warns of the processes that a move will terminate, and finds the caller's own shell among them."""

import sys
import time
from collections.abc import Iterable
from contextlib import suppress

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.reports import HierarchyView, StatusReport
from agent.api.reports.commands import BystandersReport, ProcessView
from agent.system.processes import procfs
from agent.terminal.output import print_error

MAX_ANCESTORS = 100
SEARCH_BUDGET_S = 3.0  # No further hierarchy is searched after this time, so that the move can start.


def find_bystanders(client: AgentClient, name: str) -> BystandersReport:
    """Return the processes that the stop of a hierarchy will terminate, as far as the agent can tell."""
    try:
        return client.bystanders(name)
    except ApiError:  # The command's own request reports the fault.
        return BystandersReport()


def warn(report: BystandersReport) -> None:
    """Print the warning of a report, if it has one."""
    if report.text:
        print_error(f"warning: {report.text}")


def warn_before_moves(client: AgentClient, hierarchies: Iterable[HierarchyView]) -> None:
    """Print a warning for each of the hierarchies whose move will terminate other processes."""
    deadline = time.monotonic() + SEARCH_BUDGET_S
    for hierarchy in hierarchies:
        if time.monotonic() > deadline:
            return
        warn(find_bystanders(client, hierarchy.name))


def find_own_shell(report: BystandersReport, status: StatusReport) -> ProcessView | None:
    """Return the outermost process of `report` that this command runs in, if the command has a terminal."""
    if report.node != status.node or not report.processes or not (sys.stdin and sys.stdin.isatty()):
        return None
    by_pid = {process.pid: process for process in report.processes}
    # A program such as sudo stands between the shell and this command, and shares the shell's directory.
    return next((by_pid[pid] for pid in reversed(_list_ancestors()) if pid in by_pid), None)


def _list_ancestors() -> list[int]:
    ancestors = list[int]()
    with suppress(OSError, ValueError):  # An ancestor has exited.
        pid = procfs.read_stat("self").parent_pid
        while pid > 1 and len(ancestors) < MAX_ANCESTORS:
            ancestors.append(pid)
            pid = procfs.read_stat(pid).parent_pid
    return ancestors
