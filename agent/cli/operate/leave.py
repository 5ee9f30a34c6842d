"""`kage leave`: switch over or stop everything that runs on this node, before the host shuts down.

kagemusha-shutdown.service runs the command when systemd shuts the host down. The node does not take over any
hierarchy until its agent is restarted. Without `--force`, the command refuses to cost the cluster its quorum,
or to hand a hierarchy to a node that has no access to AWS. With `--require-handover`, it also refuses to stop
a hierarchy that no other node would take over.
"""

from __future__ import annotations

import os
import time
from argparse import Namespace
from collections.abc import Collection

from agent.api.analysis.verdict import verdict_headline
from agent.api.client import AgentClient
from agent.api.reports import HierarchyView, MoveReport, StatusReport
from agent.cli import exits
from agent.cli.common.polling import BLOCKED_GRACE_S, POLL_INTERVAL_S
from agent.cli.ui.status import describe_actions, is_making_progress
from agent.cli.ui.terminal import ProgressLine, print_error, print_json, print_line
from agent.system import sd_notify

EXIT_MARGIN_S = 30  # systemd kills the command this long after its own timeout.


def leave(options: Namespace) -> int:
    """Run `kage leave`: wait until this node has stopped its hierarchies and their new owners run them."""
    client = AgentClient(options.socket)
    started_at = time.monotonic()
    before = client.status()
    owned = [hierarchy.name for hierarchy in before.hierarchies if hierarchy.owner == before.node]
    is_forced = options.force or _is_stop_command()
    response = client.depart(
        keep_quorum=True, check_targets=not is_forced, keep_services=options.require_handover
    )
    if not response.accepted:
        if not is_forced:
            return _report_refusal(response.text, json=options.json)
        print_error(f"warning: {response.text}")
        client.depart()
    with ProgressLine(
        enabled=not options.json, interrupt_hint="follow the progress with `kage status --watch`"
    ) as progress:
        after, pending = _await_handover(client, owned, options.timeout / 1_000, progress)
    elapsed_s = time.monotonic() - started_at
    text = "; ".join(map(_describe_outcome, after.hierarchies)) or "There are no hierarchies to hand over"
    if options.json:
        print_json(
            MoveReport(accepted=True, reached=not pending, text=text, took_ms=round(elapsed_s * 1_000))
        )
    elif pending:
        print_error(
            "timed out before all hierarchies were handed over: "
            f"{'; '.join(map(_describe_progress, pending))}",
            "`kage events` shows what happened",
        )
    else:
        print_line(f"{text} (took {elapsed_s:.1f} s)")
    return exits.TIMED_OUT if pending else exits.OK


def _is_stop_command() -> bool:
    """Return whether systemd runs this command to stop a unit, which is when it sets SERVICE_RESULT.

    The shutdown units of earlier releases, and copies of them, pass no `--force`. Their host shuts down
    whatever this command does, so a refusal would only skip the handover.
    """
    return "SERVICE_RESULT" in os.environ


def _report_refusal(reason: str, *, json: bool) -> int:
    if json:
        print_json(MoveReport(accepted=False, reached=False, text=reason, took_ms=0))
    else:
        print_error(
            f"refused: {reason}",
            "`kage ready` checks the standbys"
            if "--force" in reason
            else "bring the missing voters back first; to leave anyway, add --force",
        )
    return exits.REFUSED


def _await_handover(
    client: AgentClient, owned: Collection[str], timeout_s: float, progress: ProgressLine
) -> tuple[StatusReport, list[HierarchyView]]:
    """Poll until the handover is complete, and return the last status and the hierarchies that timed out.

    A hierarchy that has stopped on this node and that no other node takes over is not waited for, and does
    not count as timed out. During a host shutdown, the timeout starts when the local resources have stopped,
    which their own `remove` timeouts limit.
    """
    deadline = time.monotonic() + timeout_s
    unowned_since: float | None = None
    while True:
        status, now = client.status(), time.monotonic()
        pending = _unfinished(status, owned)
        if _is_stop_command() and any(_is_stopping_locally(status, hierarchy) for hierarchy in pending):
            deadline = now + timeout_s
            sd_notify.notify(f"EXTEND_TIMEOUT_USEC={round((timeout_s + EXIT_MARGIN_S) * 1_000_000)}")
        all_unowned = all(
            hierarchy.owner is None and _is_stopped_locally(status, hierarchy) for hierarchy in pending
        )
        unowned_since = (unowned_since or now) if all_unowned else None
        given_up = unowned_since is not None and now - unowned_since >= BLOCKED_GRACE_S
        if not pending or given_up or now >= deadline:
            return status, [] if given_up else pending
        progress.update(_describe_progress(pending[0]))
        time.sleep(POLL_INTERVAL_S)


def _unfinished(status: StatusReport, owned: Collection[str]) -> list[HierarchyView]:
    """Return the hierarchies that have not stopped on this node or are still moving to another node."""
    return [
        hierarchy
        for hierarchy in status.hierarchies
        if not _is_stopped_locally(status, hierarchy) or _is_in_transit(status, hierarchy, owned)
    ]


def _is_stopped_locally(status: StatusReport, hierarchy: HierarchyView) -> bool:
    state = hierarchy.nodes.get(status.node)
    return state is None or state.phase == "stopped"


def _is_stopping_locally(status: StatusReport, hierarchy: HierarchyView) -> bool:
    """Return whether this node is stopping the hierarchy, or is waiting for its dependents to stop first."""
    if (state := hierarchy.nodes.get(status.node)) is None:
        return False
    if state.waits is not None and state.waits.reason == "stop_order":
        return True
    return state.phase == "stopping" and is_making_progress(hierarchy)


def _is_in_transit(status: StatusReport, hierarchy: HierarchyView, owned: Collection[str]) -> bool:
    """Return whether this node has released a hierarchy that is not yet in service on another node."""
    if hierarchy.name not in owned or hierarchy.owner == status.node or hierarchy.held:
        return False
    if hierarchy.owner is None:
        return True
    # A new owner may wait for other hierarchies indefinitely. Those that are moving are in transit too.
    return hierarchy.nodes[hierarchy.owner].phase != "running" and not hierarchy.awaited


def _describe_outcome(hierarchy: HierarchyView) -> str:
    """Describe where a hierarchy runs after the handover, and how to start it if maintenance blocks that."""
    text, maintenance = f"{hierarchy.name} is {verdict_headline(hierarchy)}", hierarchy.maintenance
    if maintenance is None or maintenance.stops or hierarchy.owner is not None:
        return text
    return (
        f"{text}: the hierarchy is in maintenance, so no other node takes "
        "over. To start it on another node, run: "
        f"kage start {hierarchy.name} --hierarchy"
    )


def _describe_progress(hierarchy: HierarchyView) -> str:
    return describe_actions(hierarchy) or f"{hierarchy.name} is {verdict_headline(hierarchy)}"
