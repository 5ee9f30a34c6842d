"""`kage leave`: switch over or stop everything that runs on this node, before the host shuts down.

kagemusha-shutdown.service runs the command when systemd shuts the host down. The node does not take over any
hierarchy until its agent is restarted.
"""

from __future__ import annotations

import time
from argparse import Namespace
from collections.abc import Collection

from agent.api.analysis.verdict import whereabouts
from agent.api.client import AgentClient
from agent.api.reports import HierarchyView, MoveReport, StatusReport
from agent.cli import exits
from agent.cli.common.polling import HOPELESS_AFTER_S, POLL_S
from agent.cli.ui.status import doing
from agent.cli.ui.terminal import ProgressLine, complain, print_json, say


def leave(options: Namespace) -> int:
    """Run `kage leave`: wait until this node has stopped its hierarchies and their new owners run them."""
    client = AgentClient(options.socket)
    started_at = time.monotonic()
    before = client.status()
    owned = [hierarchy.name for hierarchy in before.hierarchies if hierarchy.owner == before.node]
    client.depart()
    with ProgressLine(
        wanted=not options.json, without_us="follow the progress with `kage status --watch`"
    ) as progress:
        after, pending = _watch(client, owned, options.timeout / 1_000, progress)
    elapsed_s = time.monotonic() - started_at
    text = "; ".join(map(_became, after.hierarchies)) or "There are no hierarchies to hand over"
    if options.json:
        print_json(
            MoveReport(accepted=True, reached=not pending, text=text, took_ms=round(elapsed_s * 1_000))
        )
    elif pending:
        complain(
            f"timed out before all hierarchies were handed over: {'; '.join(map(_now, pending))}",
            "`kage events` shows what happened",
        )
    else:
        say(f"{text} (took {elapsed_s:.1f} s)")
    return exits.TIMED_OUT if pending else exits.OK


def _watch(
    client: AgentClient, mine: Collection[str], limit_s: float, progress: ProgressLine
) -> tuple[StatusReport, list[HierarchyView]]:
    """Poll until the handover is complete, and return the last status and the hierarchies that timed out.

    A hierarchy that has stopped on this node and that no other node takes over is not waited for, and does
    not count as timed out.
    """
    deadline = time.monotonic() + limit_s
    unowned_since: float | None = None
    while True:
        status, now = client.status(), time.monotonic()
        pending = _unfinished(status, mine)
        all_unowned = all(
            hierarchy.owner is None and _stopped_here(status, hierarchy) for hierarchy in pending
        )
        unowned_since = (unowned_since or now) if all_unowned else None
        given_up = unowned_since is not None and now - unowned_since >= HOPELESS_AFTER_S
        if not pending or given_up or now >= deadline:
            return status, [] if given_up else pending
        progress.tell(_now(pending[0]))
        time.sleep(POLL_S)


def _unfinished(status: StatusReport, mine: Collection[str]) -> list[HierarchyView]:
    """Return the hierarchies that have not stopped on this node or are still moving to another node."""
    return [
        hierarchy
        for hierarchy in status.hierarchies
        if not _stopped_here(status, hierarchy) or _on_its_way(status, hierarchy, mine)
    ]


def _stopped_here(status: StatusReport, hierarchy: HierarchyView) -> bool:
    state = hierarchy.nodes.get(status.node)
    return state is None or state.phase == "stopped"


def _on_its_way(status: StatusReport, hierarchy: HierarchyView, mine: Collection[str]) -> bool:
    """Return whether this node has released a hierarchy that is not yet in service on another node."""
    if hierarchy.name not in mine or hierarchy.owner == status.node or hierarchy.held:
        return False
    return hierarchy.owner is None or hierarchy.nodes[hierarchy.owner].phase != "running"


def _became(hierarchy: HierarchyView) -> str:
    """Describe where a hierarchy runs after the handover, and how to start it if maintenance blocks that."""
    text, maintenance = f"{hierarchy.name} is {whereabouts(hierarchy)}", hierarchy.maintenance
    if maintenance is None or maintenance.stops or hierarchy.owner is not None:
        return text
    return (
        f"{text}: it is in maintenance, so no other node takes over. To start it on another node, run: "
        f"kage in-service {hierarchy.name}"
    )


def _now(hierarchy: HierarchyView) -> str:
    return doing(hierarchy) or f"{hierarchy.name} is {whereabouts(hierarchy)}"
