"""Builds the report of the processes that the move of a hierarchy will terminate."""

from collections.abc import Sequence

from agent.api.reports.commands import BystandersReport, ProcessView
from agent.core.text.phrases import message
from agent.executor.processes.terminations import name_processes
from agent.i18n import in_english
from recovery_kits.sdk.bystanders import Bystander


def bystanders_report(name: str, owner: str | None, found: Sequence[Bystander]) -> BystandersReport:
    """Return the processes that were found on the owner of a hierarchy, with their warning."""
    if owner is None or not found:
        return BystandersReport(node=owner)
    warning = message("processes-endangered", hierarchy=name, node=owner, processes=name_processes(found))
    return BystandersReport(
        node=owner,
        processes=[ProcessView(pid=item.pid, program=item.program, user=item.user) for item in found],
        text=in_english(warning),
    )
