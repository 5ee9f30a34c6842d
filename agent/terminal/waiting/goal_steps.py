"""Sends a command's requests to the agent, waits for the goal of each, and prints the outcome."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from agent.api.client import AgentClient
from agent.api.reports import AnswerReport, HierarchyView, MoveReport
from agent.health.goals import Goal, Observation
from agent.terminal import exits
from agent.terminal.output import describe_refusal, print_error, print_json, print_line
from agent.terminal.waiting.goals import await_hierarchy, recovered
from agent.terminal.waiting.kills import KillReporter
from agent.terminal.waiting.move_drain import DrainReporter
from agent.terminal.waiting.polling import Waiter, WaitOptions, WaitResult


class Step(NamedTuple):
    """A command for the agent, and the goal that the hierarchy or resource `name` must then reach."""

    name: str
    send: Callable[[], AnswerReport]
    goal: Goal


def start_steps(client: AgentClient, hierarchy: HierarchyView, tags: Sequence[str]) -> list[Step]:
    """Return the steps that start the resources `tags`. A resource's start includes its dependencies."""
    included = {
        tag for resource in hierarchy.resources if resource.tag in tags for tag in resource.depends_on
    }
    return [
        Step(tag, partial(client.start_alone, tag), recovered(tag)) for tag in tags if tag not in included
    ]


def run_steps(client: AgentClient, options: WaitOptions, steps: Sequence[Step]) -> int:
    """Run the steps in order until one fails, print the outcome of the last one, and return the exit code."""
    awaited = set[str]()

    def evaluate(goal: Goal, hierarchy: HierarchyView) -> Observation:
        awaited.add(hierarchy.name)
        return goal(hierarchy)

    kills = KillReporter(client, is_own=lambda event: event.hierarchy in awaited)
    took_s = 0.0
    pending = list(steps)
    while True:
        step = pending.pop(0)
        response = step.send()
        if response.accepted and not options.json:
            print_line(response.text)
        result = None
        if response.accepted and not options.no_wait:
            drain = DrainReporter(client, partial(evaluate, step.goal))
            result = await_hierarchy(Waiter.from_options(options), client, step.name, drain.evaluate)
            drain.report()
            kills.report()
            took_s += result.took_s
            result = replace(result, took_s=took_s)
        succeeded = response.accepted and (result is None or result.reached)
        if not (succeeded and pending):
            break
    _print_outcome(response, result, kills, json=options.json)
    if result is not None:
        return result.exit_code
    return exits.OK if succeeded else exits.REFUSED


def _print_outcome(
    response: AnswerReport, result: WaitResult | None, kills: KillReporter, *, json: bool
) -> None:
    """Print the end of a command. `result` is None if the command has not waited."""
    if json:
        unawaited = MoveReport(accepted=response.accepted, reached=None, text=response.text, took_ms=0)
        print_json(kills.annotate(unawaited if result is None else result.to_report()))
    elif not response.accepted:
        print_error(describe_refusal(response), "`kage status` shows the current state")
    elif result is not None and result.reached:
        print_line(f"{result.text} (took {result.took_s:.1f} s)")
    elif result is not None:
        print_error(result.text, "`kage events` shows what happened; `kage status` shows the current state")
    kills.print_last_line(json=json)
