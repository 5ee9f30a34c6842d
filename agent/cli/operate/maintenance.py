"""`kage maintenance`: turn maintenance mode on or off.

The command waits until every reachable node has the change and any requested stop or move has completed.
"""

from __future__ import annotations

import time
from argparse import Namespace

from agent.api.analysis.lookup import find_hierarchy
from agent.api.client import AgentClient
from agent.api.reports import HierarchyView, MoveReport, StatusReport
from agent.cli import exits
from agent.cli.common.aborts import AbortWatcher
from agent.cli.common.drain import describe_pending_instances
from agent.cli.common.polling import POLL_INTERVAL_S
from agent.cli.ui.terminal import ProgressLine, print_error, print_json, print_line


def enable_maintenance(options: Namespace) -> int:
    """Run `kage maintenance on`: put a node, a hierarchy or all hierarchies in maintenance mode."""
    return _set_maintenance(
        options, for_ms=options.for_ms, reason=options.why, stop=options.stop, move=options.move
    )


def disable_maintenance(options: Namespace) -> int:
    """Run `kage maintenance off`: take a node, a hierarchy or all hierarchies out of maintenance mode."""
    options.stop = options.move = False
    options.timeout = 10_000
    return _set_maintenance(options, for_ms=0)


def _set_maintenance(
    options: Namespace, *, for_ms: int | None, reason: str = "", stop: bool = False, move: bool = False
) -> int:
    if (options.name is None) is not options.all:
        print_error("specify either a node, a hierarchy or --all", "`kage status` lists the names")
        return exits.USAGE
    client, started_at = AgentClient(options.socket), time.monotonic()
    aborts = AbortWatcher(client)
    response = client.maintain(options.name, for_ms=for_ms, why=reason, stop=stop, move=move)
    if not response.accepted:
        if options.json:
            print_json(MoveReport(accepted=False, reached=None, text=response.text, took_ms=0))
        else:
            print_error(f"refused: {response.text}")
        return exits.REFUSED
    if not options.json:
        print_line(response.text)
    pending, status = _wait(client, options, started_at, aborts=aborts)
    aborted = _describe_aborts(status, options, aborts) if pending else ""
    if options.json:
        took_ms = round((time.monotonic() - started_at) * 1_000)
        print_json(
            MoveReport(
                accepted=True, reached=not pending, text=aborted or pending or response.text, took_ms=took_ms
            )
        )
    elif aborted:
        print_error(aborted, f"{options.name} stays in maintenance; `kage status` shows the current state")
    elif pending:
        print_error(f"timed out; current state: {pending}", "`kage status` shows the current state")
    else:
        _print_exceptions(status, options)
    return exits.REFUSED if aborted else exits.TIMED_OUT if pending else exits.OK


def _print_exceptions(status: StatusReport, options: Namespace) -> None:
    """Name the hierarchies and nodes that a completed change has not affected."""
    absent = [node.name for node in status.nodes if node.standing not in {"self", "alive"}]
    for hierarchy in status.hierarchies if options.move else ():
        if hierarchy.owner == options.name:
            print_line(f"{hierarchy.name} was not moved because the hierarchy itself is in maintenance.")
    for name in absent:
        print_line(
            f"{name} is unreachable; it will receive the change of maintenance "
            "mode from a peer when it reconnects."
        )


def _wait(
    client: AgentClient, options: Namespace, started_at: float, *, aborts: AbortWatcher
) -> tuple[str, StatusReport]:
    """Poll until the maintenance change is complete, a move is aborted or the timeout expires.

    Return a description of what is still pending ("" if nothing is) and the last status report.
    """
    deadline = started_at + options.timeout / 1_000
    with ProgressLine(
        enabled=not options.json, interrupt_hint="follow the progress with `kage status --watch`"
    ) as progress:
        while True:
            status = client.status()
            is_pooled = bool(status.workers) and options.name in {*status.pools, *status.workers}
            pending = (
                describe_pending_instances(
                    client.run_pools() if options.stop or options.move else (), options.name
                )
                if is_pooled
                else _describe_pending(status, options)
            )
            if not pending or time.monotonic() >= deadline or _describe_aborts(status, options, aborts):
                return pending, status
            progress.update(pending)
            time.sleep(POLL_INTERVAL_S)


def _describe_aborts(status: StatusReport, options: Namespace, aborts: AbortWatcher) -> str:
    """Describe the moves that the node in maintenance has aborted, or return "" if there are none."""
    names = [view.name for view in status.hierarchies if options.move and view.owner == options.name]
    return "; ".join(f"{name}: {cause}" for name in names if (cause := aborts.cause(name)))


def _describe_pending(status: StatusReport, options: Namespace) -> str:
    """Describe the part of the maintenance change that is still pending, or return "" if it is complete."""
    node = next((view for view in status.nodes if view.name == options.name), None)
    named = find_hierarchy(status, options.name) if options.name is not None and node is None else None
    hierarchies = status.hierarchies if options.all else [named] if named is not None else []
    records = [view.maintenance for view in hierarchies] + [node.maintenance if node is not None else None]
    unacknowledged = {name for record in records if record is not None for name in record.unheard}
    if unacknowledged:
        return (
            f"waiting for {', '.join(sorted(unacknowledged))} to acknowledge the change of maintenance mode"
        )
    if options.stop and (running := [view.name for view in hierarchies if not _is_down(view)]):
        return f"stopping {', '.join(running)}"
    unmoved = [view for view in status.hierarchies if view.owner == options.name and view.maintenance is None]
    if options.move and (instances := [view.name for view in unmoved if view.name in status.pools]):
        return f"waiting for the coordinator to replace and drain {', '.join(instances)}; see `kage pools`"
    return "; ".join(_describe_pending_move(view, options.name) for view in unmoved) if options.move else ""


def _is_down(hierarchy: HierarchyView) -> bool:
    return hierarchy.owner is None and {state.phase for state in hierarchy.nodes.values()} <= {
        "stopped",
        "unknown",
    }


def _describe_pending_move(hierarchy: HierarchyView, node: str) -> str:
    others = {name: state for name, state in hierarchy.nodes.items() if name != node}
    if any(state.eligible for state in others.values()):
        return f"{hierarchy.name} is being moved"
    reasons = "; ".join(f"{name}: {state.why_not or 'not eligible'}" for name, state in others.items())
    return (
        f"{hierarchy.name} stays on {node} until a standby can take over "
        f"({reasons or 'no standby is configured'})"
    )
