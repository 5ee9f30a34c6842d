"""`kage restart`: stop a hierarchy or a resource, and start it again on the same node.

Invariants:
- Nothing is stopped if it is already known that the node would not start it again.
- A resource is started again only if this command stopped it.
- If the stop fails, the resources that did stop are started again.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from agent.api.analysis.event_filter import HistoryQuery
from agent.api.analysis.lookup import (
    hierarchy_command,
    hierarchy_of_resource,
    require_hierarchy,
    stopped_resources,
)
from agent.api.analysis.verdict import verdict_headline
from agent.api.client import AgentClient
from agent.api.reports import HierarchyView, StatusReport
from agent.cli.common.goals import (
    in_service_on,
    out_of_service,
    resource_stopped,
    wait,
)
from agent.cli.common.polling import WaitResult
from agent.cli.operate.service import Step, not_running_hint, note_shared_name, refuse, run_steps, start_steps
from agent.cli.ui.terminal import print_line


def restart(options: Namespace) -> int:
    """Run `kage restart`: restart a hierarchy, or a resource together with those that depend on it."""
    client = AgentClient(options.socket)
    status, name = client.status(), options.name
    containing = None if options.hierarchy else hierarchy_of_resource(status, name)
    hierarchy = containing or require_hierarchy(status, name)
    tags = [] if containing is None else _with_dependents(hierarchy, name)
    if containing is not None:
        note_shared_name(status, "restart", name)
    if name in stopped_resources(hierarchy) and containing is not None:
        return refuse(options, f"{name} is stopped", f"to start it, run: kage start {name}")
    # The agent does not stop all resources of a hierarchy individually.
    is_whole = len(tags) in {0, len(hierarchy.resources)}
    if obstacle := _obstacle(status, hierarchy, is_whole=is_whole):
        return refuse(options, *obstacle)
    if is_whole:
        subject, resume = hierarchy.name, hierarchy_command(status, "start", hierarchy.name)
        steps = [
            Step(
                hierarchy.name,
                partial(client.take_out_of_service, hierarchy.name, check_obstacles=True),
                out_of_service,
            ),
            Step(
                hierarchy.name,
                partial(client.bring_in_service, hierarchy.name, hierarchy.owner),
                in_service_on(hierarchy.owner),
            ),
        ]
    else:
        starts = start_steps(client, hierarchy, tags)
        subject, resume = ", ".join(tags), "; ".join(f"kage start {step.name}" for step in starts)
        steps = [Step(name, partial(client.stop_alone, name, above=True), resource_stopped(name)), *starts]
    if not options.json:
        # The operator may be connected through an address that is about to stop, so this is printed first.
        print_line(f"Restarting {subject} on {hierarchy.owner}. If this is interrupted, run: {resume}")
    timeout_s = None if options.timeout is None else options.timeout / 1_000
    return run_steps(
        client, options, steps, undo=partial(_abort, client, hierarchy, starts=steps[1:], timeout_s=timeout_s)
    )


def _abort(
    client: AgentClient,
    hierarchy: HierarchyView,
    stop: WaitResult,
    *,
    starts: Sequence[Step],
    timeout_s: float | None,
) -> WaitResult:
    """Run the start steps after a failed stop, and add the cause and their outcome to its result."""
    events = client.history(HistoryQuery(of=hierarchy.name, severity="warning")).events
    causes = [
        f"{event.tag}: {event.text}"
        for event in events
        if event.node == hierarchy.owner and event.action in {"remove", "force-remove"}
    ]
    text = f"the restart was aborted: {causes[-1] if causes else stop.text}"
    for step in starts:
        response = step.send()
        if not response.accepted:
            return replace(stop, text=f"{text}. The start was refused: {response.text}")
        start = wait(client, step.name, step.goal, timeout_s=timeout_s, on_progress=lambda _text: None)
        if not start.reached:
            return replace(stop, text=f"{text}. {step.name} is not in service again: {start.text}")
    return replace(
        stop, text=f"{text}. {hierarchy.name} is in service on {hierarchy.owner} again", rolled_back=True
    )


def _obstacle(status: StatusReport, hierarchy: HierarchyView, *, is_whole: bool) -> tuple[str, str] | None:
    """Return the reason why a restart must not begin and the next step, or None if it may."""
    name, owner = hierarchy.name, hierarchy.nodes.get(hierarchy.owner or "")
    if owner is None or owner.phase != "running":
        return f"{name} is {verdict_headline(hierarchy)}", not_running_hint(status, hierarchy)
    if is_whole and not owner.eligible:
        return (
            f"{hierarchy.owner} could not start {name} again: {owner.why_not}",
            f"`kage status {name}` shows how to fix this",
        )
    if is_whole and hierarchy.awaited:
        return (
            f"{name} could not start again, because it waits for {', '.join(hierarchy.awaited)}",
            f"`kage explain {hierarchy.awaited[0]}` shows why that hierarchy is not in service",
        )
    return None


def _with_dependents(hierarchy: HierarchyView, tag: str) -> list[str]:
    """Return `tag` and the resources that depend on it, also indirectly, except those that are stopped."""
    tags = [tag]
    for dependency in tags:  # The list grows during the iteration.
        tags.extend(
            resource.tag
            for resource in hierarchy.resources
            if dependency in resource.depends_on and resource.tag not in tags
        )
    stopped = stopped_resources(hierarchy)
    return [found for found in tags if found not in stopped]
