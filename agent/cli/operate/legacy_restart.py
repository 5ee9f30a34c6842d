"""`kage restart` for agents up to 0.3.0, which have no restart command: a stop, followed by a start.

Invariants:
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
)
from agent.api.client import AgentClient
from agent.api.reports import AnswerReport, HierarchyView, StatusReport
from agent.cli.common.goals import (
    await_hierarchy,
    in_service_on,
    out_of_service,
    resource_stopped,
)
from agent.cli.common.polling import Waiter, WaitResult
from agent.cli.operate.service import Step, run_steps, start_steps


def restart_in_two_steps(
    client: AgentClient,
    options: Namespace,
    *,
    status: StatusReport,
    hierarchy: HierarchyView,
    tags: Sequence[str],
) -> int:
    """Stop and start `tags`, the resource `options.name` and its dependents, and return the exit code."""
    name = options.name
    if len(tags) == len(hierarchy.resources):
        resume = hierarchy_command(status, "start", hierarchy.name)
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
        resume = "; ".join(f"kage start {step.name}" for step in starts)
        steps = [Step(name, partial(client.stop_alone, name, above=True), resource_stopped(name)), *starts]
    stop, *starts = steps

    def send_stop() -> AnswerReport:
        response = stop.send()
        advice = f". If this command is interrupted, run: {resume}" if response.accepted else ""
        return AnswerReport(accepted=response.accepted, text=response.text + advice)

    undo = partial(_abort, client, hierarchy, starts=starts, waiter=Waiter.from_options(options))
    return run_steps(client, options, [stop._replace(send=send_stop), *starts], undo=undo)


def _abort(
    client: AgentClient,
    hierarchy: HierarchyView,
    stop: WaitResult,
    *,
    starts: Sequence[Step],
    waiter: Waiter,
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
        start = await_hierarchy(waiter, client, step.name, step.goal)
        if not start.reached:
            return replace(stop, text=f"{text}. {step.name} is not in service again: {start.text}")
    return replace(
        stop, text=f"{text}. {hierarchy.name} is in service on {hierarchy.owner} again", rolled_back=True
    )
